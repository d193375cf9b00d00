"""Private files are hidden from other users and from Git, and shared students are not."""

import errno
import os
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import write_text
from fedkd.app.cli.app import app
from fedkd.app.deploy.enrollment import init_server
from fedkd.cache.text_embeddings import cached_embeddings
from fedkd.flower import node

pytestmark = [
    pytest.mark.skipif(not shutil.which("git"), reason="needs Git"),
]
SECRET = "zxsecretq"
LABELS = ["good", "good", "bad", "bad"] * 30
ROWS = pd.DataFrame(
    {"text": [f"{y} film {SECRET} {n}" for n, y in enumerate(LABELS)], "label": LABELS}
)
SETTINGS = {"run.baselines": False, "data.transfer.max_samples": 60, "student.epochs": 1}
MODELS_AND_DATA = {".safetensors", ".zip", ".parquet", ".sqlite", ".npy", ".npz", ".jsonl", ""}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDKD_CACHE")
    subprocess.run(["git", "init", "-q"], check=True)
    umask = os.umask(0o027)
    yield
    os.umask(umask)


def fit():
    sites = [ROWS[::2], ROWS[1::2]]
    teachers = {"model": "bow", "max_steps": 5}
    return fedkd.fit(sites, teachers=teachers, algorithm="one-shot", overrides=SETTINGS)


def command(line):
    assert CliRunner().invoke(app, line, catch_exceptions=False).exit_code == 0


def files(folder):
    return {path for path in Path(folder).rglob("*") if path.is_file() and ".git" not in path.parts}


def modes(folder):
    return {path.stat().st_mode & 0o777 for path in (Path(folder), *Path(folder).rglob("*"))}


def exposed(folder="."):
    """Return the files that the owner's group can read, or that `git add .` would take."""
    added = subprocess.check_output(["git", "ls-files", "-o", "--exclude-standard"], text=True)
    return {
        file
        for file in files(folder)
        if str(file) in added.splitlines()
        or all(path.stat().st_mode & 0o050 for path in (file, *file.parents[:-1]))
    }


def leaks():
    return {
        file
        for file in exposed()
        if SECRET.encode() in file.read_bytes()
        or (file.suffix in MODELS_AND_DATA and file.stat().st_size > 100)
    }


def embed(cache):
    cached_embeddings(Path(cache), "", [SECRET], 2, lambda _: np.ones((1, 2)), sources=())


@pytest.mark.slow
def test_runs_are_private_and_closed_again_after_a_copy():
    result = fit()
    assert not leaks()
    assert result.report.relative_to(Path.cwd()) in exposed()
    for path in list(Path("runs").rglob("*")):  # as a zip file leaves them
        path.unlink() if path.name == ".gitignore" else path.chmod(0o755)
    assert leaks()
    assert fit().reused_seeds and not leaks()
    shutil.rmtree("runs/.cache")
    embed("runs/.cache")
    assert not leaks()


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["mine", "runs/.cache"])
def test_users_directories_are_unchanged(cache, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", cache)
    Path("mine").mkdir()
    own = {Path("runs/.data/notes.txt"), Path("runs/.cache/encoders/notes.txt")}
    for file in own:
        write_text(file, "mine")
    fit()
    embed(cache)
    assert not leaks() and not exposed(cache) - own
    for folder in map(Path, ["mine", "runs", "runs/.data", "runs/.cache", "runs/.cache/encoders"]):
        assert folder.stat().st_mode & 0o777 == 0o750 and not (folder / ".gitignore").exists()


@pytest.mark.slow
@pytest.mark.parametrize("exports", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_only_shared_students_follow_the_umask(exports, monkeypatch):
    monkeypatch.setattr("fedkd._utils.shared_weights.MIN_SHARED_BYTES", 0)
    result = fit()
    (seed,) = result.seeds
    assert modes(seed.students) == {0o750, 0o640, 0o440}
    ROWS.to_csv("rows.csv", index=False)
    topics = fedkd.TopicModel(("a", "b"), np.ones(2), np.eye(2), np.eye(2))
    topics.save("shared/topics")
    replace(topics, is_private=True).save("private/topics")
    result.student.save("shared/student")
    result.client_models[next(iter(result.client_models))].save("private/personalized")
    fedkd.personalize(result.student, ROWS.text, ROWS.label, None).save("private/intercept")
    fedkd.load_student(seed.client(0) / "teacher").save("private/teacher")
    for folder in [*Path("shared").iterdir(), *Path("private").iterdir()]:
        fedkd.load_student(folder).save(f"{folder}-again")
    for folder in ("shared/student", "private/teacher"):
        command(f"calibrate {folder} rows.csv {folder}-calibrated")
    if exports:
        command("export shared/student --onnx")
        command("export private/intercept --onnx")
    result.export_job("shared/job")
    assert modes("shared") == {0o750, 0o640}
    assert not exposed("private")

    Path("mine").mkdir()
    fedkd.load_student("private/personalized").save("mine")
    assert Path("mine").stat().st_mode & 0o777 == 0o750 and not Path("mine/.gitignore").exists()
    assert {file.stat().st_mode & 0o777 for file in files("mine")} == {0o600}
    for folder in ("mine", "private/personalized"):
        result.student.save(folder)
        assert modes(folder) == {0o750, 0o640} and not fedkd.load_student(folder).is_private


def test_deployed_machines_are_private():
    init_server(Path("server"), "localhost", 8443)
    Path("mine").mkdir()
    for folder in ("new", "mine"):
        settings = node.Node({}, None, name="a", folder=folder, num_samples=9, policy={})
        node.NodeDirectory(settings).enroll()
        write_text(Path(folder, "state/private.jsonl"), SECRET)
    assert not exposed("server") | exposed("new") | leaks()
    assert not Path("mine/.gitignore").exists()


@pytest.mark.slow
def test_file_system_without_permissions_works(monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.ENOTSUP, "Operation not supported")

    monkeypatch.setattr("fedkd._utils.shared_weights.MIN_SHARED_BYTES", 0)
    monkeypatch.setattr(os, "chmod", refuse)
    fit().student.save("student")
    assert len(fedkd.load_student("student").predict(["good film"])) == 1
