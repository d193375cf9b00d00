"""The installation steps of ``dev.py``, with pip replaced by a recorder."""

from dataclasses import dataclass, field
from pathlib import Path

import pytest

import dev


@dataclass
class Pip:
    config: str = "global.timeout='60'"
    unavailable: str | None = None
    uv_code: int = 1
    arguments: list[str] = field(default_factory=list)
    commands: list[list] = field(default_factory=list)

    def install(self, *arguments: str) -> bool:
        self.arguments += arguments
        return self.unavailable not in arguments

    def call(self, command, **_) -> int:
        self.commands.append(command)
        return self.uv_code


@pytest.fixture
def pip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Pip:
    pip = Pip()
    monkeypatch.setattr(dev, "ENVIRONMENT", tmp_path)
    monkeypatch.setattr(dev, "install", pip.install)
    monkeypatch.setattr(dev.subprocess, "check_output", lambda *_, **__: pip.config)
    monkeypatch.setattr(dev.subprocess, "call", pip.call)
    monkeypatch.setattr(dev.sys, "platform", "linux")
    monkeypatch.setattr(dev.os, "environ", {**dev.os.environ, "PATH": str(tmp_path)})
    return pip


def test_cpu_wheels_are_preferred_without_a_gpu(pip: Pip) -> None:
    assert dev.ensure_environment("")
    assert dev.CPU_WHEELS in pip.arguments


def test_default_wheels_are_used_with_a_gpu(pip: Pip, tmp_path: Path) -> None:
    (tmp_path / "nvidia-smi").touch(mode=0o755)
    assert dev.ensure_environment("")
    assert dev.CPU_WHEELS not in pip.arguments


@pytest.mark.parametrize("key", ["global.index-url", "install.extra-index-url", ":env:.find-links"])
def test_configured_package_source_takes_priority(pip: Pip, key: str) -> None:
    pip.config = f"{key}='https://packages.example.org'"
    assert dev.ensure_environment("")
    assert dev.CPU_WHEELS not in pip.arguments


def test_unreachable_cpu_index_falls_back_to_default_wheels(pip: Pip) -> None:
    pip.unavailable = dev.CPU_WHEELS
    assert dev.ensure_environment("")


@pytest.mark.parametrize("key", ["global.index-url", "global.extra-index-url"])
def test_uv_installs_the_pinned_versions_unless_pip_has_another_index(pip: Pip, key: str) -> None:
    pip.config, pip.uv_code = f"{key}='https://packages.example.org'", 0
    assert dev.ensure_environment("")
    uses_pip = key == "global.index-url"
    assert (str(dev.ROOT) in pip.arguments) == uses_pip
    assert [dev.CONSTRAINTS in command for command in pip.commands] == ([] if uses_pip else [True])


def test_failed_installation_is_retried(pip: Pip) -> None:
    pip.unavailable = str(dev.ROOT)
    assert not dev.ensure_environment("")
    assert not dev.ensure_environment("")


def test_test_dependencies_are_installed_once_and_only_for_the_tests(pip: Pip) -> None:
    for extras in ["", "", "[test]", "", "[test]"]:
        dev.ensure_environment(extras)
    installed = [argument for argument in pip.arguments if argument.startswith(str(dev.ROOT))]
    assert installed == [str(dev.ROOT), f"{dev.ROOT}[test]"]
    assert pip.arguments[-2:] == ["--no-deps", "flwr-datasets"]


@pytest.mark.parametrize(
    ("options", "excluded"),
    [([], {"slow", "soak"}), (["--slow"], {"soak"})],
)
def test_each_tier_excludes_the_slower_ones(options: list[str], excluded: set[str]) -> None:
    *command, _, flag, selection, extra = dev.steps("test", [*options, "-x"])[-1]
    assert (command, flag, extra) == ([*dev.PYTEST, "-n"], "-m", "-x")
    assert {term.removeprefix("not ") for term in selection.split(" and ")} == excluded


def test_quick_tier_only_lints_and_runs_one_process() -> None:
    *checks, command = dev.steps("test", ["--quick", "-x"])
    assert {check[0] for check in checks} == {"ruff"}
    assert command == ["pytest", "--quick", "-x"]


def test_quick_tier_refuses_another_before_installing(pip: Pip) -> None:
    assert dev.main(["test", "--quick", "--slow"]) == 2
    assert not pip.arguments


@pytest.mark.parametrize("other", ["--quick", "tests/data"])
def test_newest_versions_are_installed_without_constraints(pip: Pip, other, monkeypatch) -> None:
    commands = []
    monkeypatch.setattr(dev, "prepare_environment", lambda: True)
    monkeypatch.setattr(dev.subprocess, "call", lambda command, **_: commands.append(command) or 0)
    assert dev.main(["quickstart", "--newest"]) == 2
    assert dev.main(["test", "--newest", other]) == 0
    assert {"--upgrade", "-c", "--resolution"} & set(commands[0]) == {"--upgrade"}
    assert {"--newest", other} & set(commands[-1]) == {other}


@pytest.mark.parametrize("has_room", [False, True])
def test_files_of_tests_stay_in_memory_if_it_has_room(pip: Pip, tmp_path, monkeypatch, has_room):
    monkeypatch.setattr(dev, "MEMORY", str(tmp_path))
    monkeypatch.setattr(dev, "MIN_FREE_MEMORY", 0 if has_room else float("inf"))
    with dev.fast_memory():
        assert (f"--basetemp={tmp_path}" in dev.os.environ.get("PYTEST_ADDOPTS", "")) == has_room
    assert not list(tmp_path.iterdir())


def write_script(file: Path, code: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/sh\n{code}\n")
    file.chmod(0o755)


@pytest.fixture
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    folder = tmp_path.resolve() / "venv"
    monkeypatch.setattr(dev, "ENVIRONMENT", folder)
    monkeypatch.setattr(dev, "SCRIPTS", folder / "bin")
    monkeypatch.setattr(dev, "PYTHON", folder / "bin/python")
    return folder


def test_unsupported_python_hands_over_before_installing(
    environment, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(dev, "PYTHON_VERSION", "3.99")
    monkeypatch.setenv("PATH", str(tmp_path))
    write_script(tmp_path / "python3.99", "exit 127")
    assert dev.main(["quickstart"]) == 2
    (message,) = capsys.readouterr().out.splitlines()
    assert "uv python install 3.99" in message
    write_script(tmp_path / "python3", '[ "$2" = quickstart ] && exit 42; echo 3.99')
    assert dev.main(["quickstart"]) == 42
    assert not environment.exists()


@pytest.mark.slow
def test_half_made_environment_is_repaired_but_no_other_installation(environment: Path) -> None:
    write_script(dev.PYTHON, "echo 3.99")
    assert not dev.prepare_environment()
    assert dev.python_version(dev.PYTHON) == "3.99"
    for name in ("pyvenv.cfg", "notes.txt", dev.STAMP_FILE):
        (environment / name).touch()
    assert dev.prepare_environment()
    assert str(environment) in dev.output_of(dev.PYTHON, "-m", "pip", "--version")
    assert (environment / "notes.txt").exists()
    assert not (environment / dev.STAMP_FILE).exists()
