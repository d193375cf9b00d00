"""Small classification scenarios, with and without public data."""

import json
from typing import Any

from fedkd.app.report.terminal.dry_run import DryRun
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from tests.app.deploy.reviews import reviews, write_csv
from tests.patients import PATIENT_SCHEMA, patients

SIZE = 400
# Two short anchored rounds, for tests of something else. Anchored teachers ignore `epochs`.
BRIEF = {"algorithm.rounds": 2, "teacher.epochs": None, "teacher.max_steps": 30}


def make_scenario(**tables: Any) -> Scenario:
    data = {
        "source": "generated:moods",
        "transfer": {"from": "train", "max_samples": 9, "num_augmented": 0},
        "max_samples": 99,
    }
    common = {"name": "a", "data": data, "clients": {"count": 2}, "method": [{"name": "knot"}]}
    return parse_scenario(common | tables)


def plan(**tables: Any) -> DryRun:
    return make_plan(make_scenario(**tables))


def build(root, **changes):
    values = {"name": "synthetic", "clients": {"count": 3}, "method": [{"name": "cross-entropy"}]}
    defaults = {"data.transfer.from": "synthetic", "data.transfer.max_samples": SIZE}
    for path, value in (defaults | {"run.output_dir": str(root / "runs")} | changes).items():
        *parents, key = path.split(".")
        table = values
        for parent in parents:
            table = table.setdefault(parent, {})
        if value is not None:
            table[key] = value
    return parse_scenario(values)


def hospitals(root, rows=None, **changes):
    (patients(750) if rows is None else rows).to_csv(root / "patients.csv", index=False)
    (root / "schema.json").write_text(json.dumps(PATIENT_SCHEMA))
    settings = {
        "data.source": str(root / "patients.csv"),
        "data.input_type": "table",
        "data.label_column": "outcome",
        "data.schema": str(root / "schema.json"),
        "teacher.epochs": 15,
        "student.epochs": 15,
    }
    return build(root, **settings | changes)


def shops(root, **changes):
    write_csv(root / "reviews.csv", reviews(300, 0))
    return build(root, **{"data.source": str(root / "reviews.csv")} | changes)
