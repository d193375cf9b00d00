"""Running a scenario through the run configuration of ``flwr run .``."""

import json
import os
import tomllib
from pathlib import Path
from pkgutil import resolve_name

import pytest
from flwr.app import Context, RecordDict

from fedkd._utils.files import read_json
from fedkd.app.engines.apps import server_app, simulated_client_app
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.scenario.load import dump_scenario
from tests.app.run.project import NAME, predict, write_project
from tests.end_to_end.small import small

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.slow
def test_flwr_run_config_gives_same_result_as_fedkd_run(completed_run, tmp_path):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    scenario = small(tmp_path / "named", student={"model": "bow", "epochs": 2})
    (tmp_path / "small.toml").write_text(dump_scenario(scenario))
    config = project["tool"]["flwr"]["app"]["config"] | {
        "scenario": str(tmp_path / "small.toml"),
        "overrides": json.dumps(["student.epochs=4"]),
    }
    client_app = resolve_name(project["tool"]["flwr"]["app"]["components"]["clientapp"])
    assert client_app is simulated_client_app()
    grid = InlineGrid(client_app, 5, config)  # Flower may start more nodes than clients.
    server_app()(grid, Context(1, 1, {}, RecordDict(), config))
    (result,) = (tmp_path / "named").rglob("result.json")
    assert read_json(result)["hashes"] == read_json(completed_run.result)["hashes"]


def guess(texts):
    """A teacher function that depends on an environment variable."""
    probs = dict.fromkeys("abc", 0.1) | {os.environ["ANSWER"]: 0.8}
    return [probs if text < "zd" else dict.fromkeys("abc", 1 / 3) for text in texts]


@pytest.mark.slow
def test_each_flwr_run_computes_own_code_again(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDKD_CACHE")
    write_project()
    overrides = [f'teacher={{model="callable", function="{__name__}:guess"}}']
    config = {"scenario": "study.toml", "seed": 0, "run-folder": ""}
    config["overrides"] = json.dumps(overrides)
    for run_id, answer in ((11, "a"), (12, "b")):
        monkeypatch.setenv("ANSWER", answer)
        monkeypatch.setattr("fedkd.app.engines.inline._RUN_ID", run_id)
        grid = InlineGrid(simulated_client_app(), 2, config)
        server_app()(grid, Context(run_id, 1, {}, RecordDict(), config))
    first, second = map(predict, NAME.glob("*/0"))
    assert first != second
