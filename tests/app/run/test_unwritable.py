"""An output that cannot be written is named before any work."""

import errno
import os
from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

import fedkd
from fedkd.app.cli.app import app
from fedkd.errors import FedkdError
from tests.cache.tiny import complete, tiny
from tests.errors import raises


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return complete(tiny(tmp_path_factory.mktemp("unwritable"), {"run.baselines": False})).root


@pytest.fixture
def blocked(tmp_path, monkeypatch):
    """Nothing can be created below this file, not even by root."""
    monkeypatch.chdir(tmp_path)
    Path("blocked").touch()


def test_fit_names_the_directory_before_it_reads_the_sites(blocked):
    with pytest.raises(FedkdError) as error:
        fedkd.fit(["absent.csv", "other.csv"], overrides={"run.output_dir": "blocked/out"})
    assert error.value.key == "run.output_dir"


@pytest.mark.parametrize(
    "command",
    [
        "check quickstart --set run.output_dir=. --set name=blocked",
        "run quickstart --set run.output_dir=. --set name=blocked",
        "sweep quickstart --set run.output_dir=blocked/out --set sweep.grid.clients.count=[6,7]",
        "export {run} blocked/model.onnx --onnx",
        "export {run} blocked/job --job",
        "predict {run} {data} --output blocked/out.csv",
        "personalize {run} blocked/out --client client-0",
        "init {data} blocked/out.toml",
        "deploy invite blocked/out a b --server localhost",
        "deploy join blocked/out absent.json --fingerprint 0",
        "deploy demo blocked/out",
    ],
)
def test_commands_name_the_output(command, run, blocked):
    arguments = command.format(run=run, data=run.parents[3] / "data.csv").split()
    error = CliRunner().invoke(app, arguments).exception
    assert isinstance(error, FedkdError) and "blocked" in str(error)


@pytest.mark.parametrize("command", ["audit", "report"])
def test_commands_refuse_a_read_only_run(command, run, monkeypatch):
    monkeypatch.setattr("fedkd._utils.file_access.can_write", lambda *_, **__: False)
    error = CliRunner().invoke(app, [command, str(run)]).exception
    assert error.code == "not_writable" and run.is_relative_to(error.value)


@pytest.mark.slow
@pytest.mark.parametrize("operation", ["os.symlink", "fcntl.flock", "mmap.mmap"])
def test_file_system_that_lacks_an_operation_is_refused_first(operation, tmp_path):
    scenario = tiny(tmp_path)
    invite = ["deploy", "invite", str(tmp_path / "server"), "a", "b", "--server", "localhost"]
    with mock.patch(operation, side_effect=OSError(errno.EOPNOTSUPP, "not supported")):
        for start in (fedkd.plan, fedkd.run):
            with raises(FedkdError, key="run.output_dir", code="unsupported_file_system"):
                start(scenario)
        assert CliRunner().invoke(app, invite).exception.key == "DIR"
    assert [path.name for path in tmp_path.iterdir()] == ["data.csv"]
    fedkd.plan(scenario, {"run.output_dir": tmp_path / "local"})


def test_unusable_cache_directory_is_named(blocked, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", "blocked/cache")
    with raises(FedkdError, key="FEDKD_CACHE"):
        fedkd.plan(tiny(tmp_path))
    monkeypatch.setenv("FEDKD_CACHE", "cache")
    fedkd.plan(tiny(tmp_path))


@pytest.mark.parametrize(
    ("closed", "command"),
    [
        ("{run}", "predict {run}/../.. {data}"),
        ("{run}", "predict {run}/student {data}"),
        ("{run}", "report {run}/.."),
        ("{run}", "init {run}/rows.csv out.toml"),
        ("runs/.cache", "check quickstart"),
        ("site", "deploy status site"),
    ],
)
def test_closed_directory_is_called_that(closed, command, run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDKD_CACHE", raising=False)
    folder = Path(closed.format(run=run)).resolve()
    stat = os.stat

    def deny(path, **options):  # Permissions would not stop a test that runs as root.
        if f"{os.path.abspath(path)}/".startswith(f"{folder}/") and str(path).endswith("/."):  # noqa: PTH100
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", deny)
    arguments = command.format(run=run, data=run.parents[3] / "data.csv").split()
    error = CliRunner().invoke(app, arguments).exception
    assert error.code == "closed_directory" and error.key != "FEDKD_CACHE"
    assert Path(error.value).resolve() == folder
