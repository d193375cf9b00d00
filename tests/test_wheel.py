"""The contents of the built wheel and end-to-end runs from it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
OVERRIDES = (
    "data.max_samples=500",
    "data.transfer.max_samples=100",
    "teacher.epochs=2",
    "student.epochs=2",
)
CLEANUP = "for folder in made/clients/* made/server; do fedkd deploy down $folder; done"


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory containing the unpacked wheel."""
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)]
    subprocess.run(build, cwd=ROOT, check=True, capture_output=True)
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder / "site")
    return folder / "site"


@pytest.mark.slow
def test_wheel_installs_only_fedkd_and_ignores_user_server_and_clients_packages(site, tmp_path):
    top = {path.name for path in site.iterdir()}
    assert {name for name in top if not name.endswith(".dist-info")} == {"fedkd"}
    assert (site / "fedkd/py.typed").is_file() and (site / "fedkd/_apps/constraints.txt").is_file()
    templates = (ROOT / "fedkd/report/templates").rglob("*.*")
    assert all((site / file.relative_to(ROOT)).is_file() for file in templates)
    for package in ("server", "clients"):
        (tmp_path / "mine" / package).mkdir(parents=True)
        (tmp_path / "mine" / package / "__init__.py").write_text("raise ImportError('mine')")
    command = [sys.executable, "-m", "fedkd", "run", "quickstart", "--quiet"]
    for override in OVERRIDES:
        command += ["--set", override]
    result = subprocess.run(
        command,
        cwd=tmp_path / "mine",
        env=os.environ | {"PYTHONPATH": str(site)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    assert list(tmp_path.glob("mine/runs/quickstart/*/0/DONE"))


@pytest.mark.slow
@pytest.mark.soak
def test_deployment_guide_commands_succeed(site, tmp_path):
    """Run every command in docs/deploy.md except the installation steps."""
    page = (ROOT / "docs" / "deploy.md").read_text(encoding="utf-8")
    blocks = re.findall(r"^```\n(.*?)^```", page, re.S | re.M)
    lines = "".join(block for block in blocks if "pip" not in block)
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "fedkd").write_text(f'#!/bin/sh\nexec "{sys.executable}" -m fedkd "$@"\n')
    (programs / "fedkd").chmod(0o755)
    result = subprocess.run(
        ["bash", "-euc", f"trap '{CLEANUP}' EXIT\n{lines}"],
        cwd=tmp_path,
        env=os.environ
        | {"PYTHONPATH": str(site), "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout
    assert "\nsame\n" in result.stdout
    assert len(set(re.findall(r'"teacher_predictions": "(\w+)"', result.stdout))) == 1
