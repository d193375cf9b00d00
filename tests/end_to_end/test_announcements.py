"""What ``fedkd check`` announces, against the ledgers of the bundled scenarios in miniature."""

import json
import tomllib

import pytest

from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import example_scenarios, parse_scenario, resolve_plugins
from tests.announcements import announced_steps, assert_announced
from tests.cache.tiny import TOPIC_MODEL, VALIDATED_SIZE, tiny, write_data
from tests.end_to_end.small import run

pytestmark = pytest.mark.slow

MODEL = {"model": "bow", "num_features": 64, "hidden_size": 4, "max_steps": 2}
RELEASE_KEYS = ("name", "weights", "aggregation", "control")  # of a method
SHORTENED = {"rounds": 2, "samples_per_round": 20, "dim": 4}


def distinct(tables):
    return list({json.dumps(table, sort_keys=True): table for table in tables}.values())


def protocol(file):
    """Return the tables that decide what a scenario's clients send, without data or models."""
    values = tomllib.loads(file.read_text("utf-8"))
    kept = {key: values[key] for key in ("privacy", "aggregation", "release") if key in values}
    transfer = values["data"].get("transfer", {})
    if transfer.keys() & {"from", "source"}:
        kept["data"] = {"transfer": {"from": "train", "num_augmented": 0}}
    if plugins := values.get("plugins"):
        kept["plugins"] = [str(file.with_name(name)) for name in plugins]
    if server := values.get("server"):
        roles = {key: value for key, value in server.items() if isinstance(value, bool)}
        kept["server"] = roles | {"max_samples": 30}
    if algorithms := values.get("algorithm"):
        kept["algorithm"] = [
            {key: SHORTENED.get(key, value) for key, value in table.items()} for table in algorithms
        ]
    # The first method stands for those that only differ from it in the student's loss.
    methods = [{key: m[key] for key in RELEASE_KEYS if key in m} for m in values.get("method", ())]
    others = [m for m in methods[1:] if m.keys() - {"name"} or "embed" in m["name"]]
    if methods:
        kept["method"] = distinct([methods[0], *others])
    if "topics" in values:
        kept["topics"] = {"teacher": TOPIC_MODEL, "student": TOPIC_MODEL, "public_fraction": 0.2}
    return kept | {"clients": {"count": min(3, values.get("clients", {}).get("count", 3))}}


PROTOCOLS = {
    json.dumps(protocol(file), sort_keys=True): name for name, file in example_scenarios().items()
}


@pytest.mark.parametrize("tables", PROTOCOLS, ids=PROTOCOLS.get)
def test_every_release_of_a_bundled_scenario_is_announced(tmp_path, tables):
    values = json.loads(tables)
    data = values.setdefault("data", {})
    data["source"] = write_data(tmp_path / "data.csv", size=VALIDATED_SIZE)
    if "topics" not in values:
        data.setdefault("transfer", {})["max_samples"] = 50
        values |= {"teacher": dict(MODEL), "student": dict(MODEL)}
    values |= {"name": "any", "run": {"output_dir": str(tmp_path), "baselines": False}}
    resolve_plugins(values, import_plugins=True)
    scenario = parse_scenario(values)
    assert_announced(make_plan(scenario), run(scenario))


def test_teachers_with_different_classes_announce_them(tmp_path):
    changes = {"privacy.allow": ["predictions"], "labels.geometry": "ordinal"}
    changes |= {
        "clients.partition": {"by": "dirichlet", "alpha": 0.1},
        "method": [{"name": "knot"}],
    }
    scenario = tiny(tmp_path, changes, {"labels.values": {"a": 1, "b": 2, "c": 3}}, public=True)
    plan = make_plan(scenario)
    folder = run(scenario)
    assert any("classes" in entry["arrays"] for entry in folder.records("ledger"))
    assert_announced(plan, folder)
    assert "instance_weights" not in announced_steps(plan)
    assert "shrinkage" in dict(plan.students)["knot/mixture/size"]
