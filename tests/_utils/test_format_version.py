"""Runs, models, deployments and ledgers of another format version are rejected before parsing."""

from pathlib import Path

import pytest
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import write_json, write_text
from fedkd._utils.format_version import FORMAT_VERSION, MARKER_FILE, VERSION_KEY
from fedkd._utils.json_lines import append_jsonl
from fedkd.app.cli.app import app
from fedkd.app.run.runner import run_scenario
from fedkd.errors import DataError, DeployError, LedgerError, ModelError
from fedkd.federation.privacy.budget import open_budget, start_new_budget
from fedkd.models.saved_classifier import load_classifier
from fedkd.topics.topic_model import load_topic_model
from tests.app.report.fake_run import write_fake_run
from tests.end_to_end.small import small
from tests.errors import raises, run_cli

STUDENT_COMMANDS = ["predict {} text", "export {} --onnx", "calibrate {} a.csv"]
RUN_COMMANDS = ["report {}", "ledger {}", "audit {}", *STUDENT_COMMANDS]


@pytest.fixture(
    params=[{}, {VERSION_KEY: 1}, {VERSION_KEY: FORMAT_VERSION + 1}],
    ids=["unversioned", "older", "newer"],
)
def version(request):
    return request.param


def invoke(command: str, folder: Path):
    arguments = [word.format(folder) for word in command.split()]
    return CliRunner().invoke(app, arguments, catch_exceptions=False)


def write_incompatible_run(folder: Path, version: dict[str, int]) -> Path:
    write_text(folder / "scenario.toml", "not TOML")
    if version:
        write_json(folder / MARKER_FILE, version)
    return folder


@pytest.mark.parametrize("finished", [True, False])
@pytest.mark.parametrize("command", RUN_COMMANDS)
@pytest.mark.slow
def test_commands_refuse_runs_of_other_format_versions(command, finished, version, tmp_path):
    seed = write_incompatible_run(tmp_path / "name/hash/0", version)
    if finished:
        (seed / "DONE").touch()
    for folder in (seed, *seed.parents[:2]):
        with raises(DataError, key=VERSION_KEY):
            invoke(command, folder)


def test_incompatible_run_format_is_not_resumed(version, tmp_path):
    scenario = small(tmp_path)
    write_incompatible_run(scenario.folder(0), version)
    with raises(DataError, key=VERSION_KEY):
        run_scenario(scenario)


@pytest.mark.slow
def test_incompatible_run_does_not_hide_a_newer_one(version, tmp_path):
    write_incompatible_run(tmp_path / "name/old/0", version)
    write_fake_run(tmp_path / "name/new", rows=60, seeds=(0,))
    assert invoke("report {}", tmp_path / "name").exit_code == 0


def test_saved_models_with_incompatible_format_version_are_refused(version, tmp_path):
    write_json(tmp_path / "fedkd.json", {"schema": 1, **version})
    for command in STUDENT_COMMANDS:
        with raises(ModelError, key=VERSION_KEY):
            invoke(command, tmp_path)
    for load in (load_classifier, load_topic_model):
        with raises(ModelError, key=VERSION_KEY):
            load(tmp_path)


def test_model_of_a_newer_release_is_never_overwritten(tmp_path):
    write_json(tmp_path / "fedkd.json", {VERSION_KEY: FORMAT_VERSION + 1, "kind": "bow"})
    (tmp_path / "model.safetensors").write_text("newer")
    student = fedkd.distill([[[1.0, 0.0], [0.0, 1.0]] * 10], ["a", "b"] * 10)
    with raises(ModelError, code="newer_format"):
        student.save(tmp_path)
    with raises(ModelError, code="newer_format"):
        fedkd.load_student(tmp_path)
    assert (tmp_path / "model.safetensors").read_text() == "newer"


def test_incompatible_deployment_is_refused_but_can_be_stopped(version, tmp_path):
    write_incompatible_run(tmp_path, version)
    (tmp_path / "state").mkdir()
    for command in ("up", "up --foreground", "status", "refresh --new-budget"):
        with raises(DeployError, key=VERSION_KEY):
            run_cli("deploy", *command.split(), tmp_path)
    with raises(DeployError, key=VERSION_KEY):
        run_cli("check", tmp_path)
    run_cli("deploy", "down", tmp_path)


@pytest.mark.parametrize("name", ["ledger.jsonl", "spent.json", "hash/0/ledger.jsonl"])
def test_incompatible_ledger_is_never_ignored_or_replaced(name, version, tmp_path):
    file = tmp_path / name
    file.parent.mkdir(parents=True, exist_ok=True)
    append_jsonl(file, {"hash": "0" * 64, **version})
    before = file.read_bytes()
    with raises(LedgerError, key=VERSION_KEY):
        open_budget(tmp_path, "other/0")
    with raises(LedgerError, key=VERSION_KEY):
        start_new_budget(tmp_path, "a", "new data", ["a new text"])
    assert file.read_bytes() == before
