"""``flwr run .``: both apps find the run by the scenario that the configuration names."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

from flwr.app import Context, RecordDict

from fedkd._utils.files import read_json
from fedkd.engines.apps import client_app, server_app
from fedkd.engines.inline import InlineGrid
from fedkd.scenario.load import dump_scenario
from tests.system.small import run, small

ROOT = Path(__file__).resolve().parents[2]


def test_run_configuration_names_a_scenario_and_the_clients_find_their_folders(tmp_path):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    scenario = small(tmp_path / "named")
    (tmp_path / "small.toml").write_text(dump_scenario(scenario))
    config = project["tool"]["flwr"]["app"]["config"] | {
        "scenario": str(tmp_path / "small.toml"),
        "overrides": json.dumps(["student.epochs=2"]),
    }
    grid = InlineGrid(client_app(), 5, config)  # one node too many, as Flower may start them
    server_app()(grid, Context(1, 1, {}, RecordDict(), config))
    (result,) = (tmp_path / "named").rglob("result.json")
    same = run(small(tmp_path / "own", student={"model": "bow", "epochs": 2}))
    assert read_json(result)["hashes"] == read_json(same.result)["hashes"]
