"""Random requests get the same plan or refusal through every entry point, also as updates."""

import json
import random
from pathlib import Path

import pytest

import fedkd
from fedkd.app.api import fit as fit_module
from fedkd.app.run.task_type import make_plan
from fedkd.data.schema import DataSchema
from fedkd.errors import StructuredError
from fedkd.federation.privacy.allow_list import SHARE_LEVELS
from fedkd.federation.privacy.config import get_mechanism
from tests.patients import PATIENT_SCHEMA, patients
from tests.stored.archives import command

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("blank_charts")]
SITES = ["north.csv", "south.csv"]
SMALL = {"run.baselines": False, "data.transfer.max_samples": 60, "student.epochs": 1}
DP = {
    "none": {},
    "budget": {"privacy.epsilon": 4},
    "own budgets": {"privacy.override": [{"clients": [0, 1], "epsilon": 4}]},
    "one budget": {"privacy.override": [{"clients": ["north"], "epsilon": 4}]},
    "noise": {"privacy.mechanism": {"name": "dp-sgd", "noise_multiplier": 8.0, "steps": 3}},
}


class Planned(Exception):  # noqa: N818
    """Carries a plan out of ``fit``, before any training."""


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(SITES):
        patients(80, seed).to_csv(name, index=False)
    patients(80, 9).drop(columns="outcome").to_csv("public.csv", index=False)
    Path("declared.json").write_text(json.dumps(PATIENT_SCHEMA))


def draw(seed):
    """Return arguments of ``fit``, and the same request as a scenario's keys."""
    rng = random.Random(seed)
    keys = dict(DP[list(DP)[seed % len(DP)]])
    arguments = {
        "share": rng.choice([None, "probabilities"]),
        "public": rng.choice([None, "public.csv"]),
        "schema": rng.choice([None, "declared.json"]),
    }
    spelled = {
        "privacy.allow": arguments["share"] and list(SHARE_LEVELS[arguments["share"]]),
        "data.transfer.source": arguments["public"],
        "data.schema": arguments["schema"],
    }
    return arguments | {"overrides": SMALL | keys}, SMALL | keys | {
        k: v for k, v in spelled.items() if v
    }


def outcome(call):
    """Return what a plan releases under which protection, or the codes of its refusal."""
    try:
        dry_run = call()
    except Planned as planned:
        (dry_run,) = planned.args
    except StructuredError as error:
        return sorted({str(leaf.code) for leaf in error.flatten()})
    plan = dry_run.scenario.plan
    policies = [plan.privacy.for_client(i, name) for i, name in enumerate(("north", "south"))]
    file = plan.data.schema_
    return {
        "algorithm": plan.algorithm.name,
        "queries": plan.data.transfer.from_,
        "statistics": sorted(plan.privacy.released_statistics),
        "clients": [(p.epsilon, get_mechanism(p).name, p.allow) for p in policies],
        "hides a draft": plan.privacy.hides_values
        and bool(file and DataSchema.read(file).is_drafted),
    }


def plan_fit(monkeypatch, **arguments):
    def stop(scenario, *_):
        raise Planned(make_plan(scenario))

    with monkeypatch.context() as patch:
        patch.setattr(fit_module, "_run", stop)
        return outcome(lambda: fedkd.fit(SITES, **arguments, n_jobs=1, progress=False))


def plan_file(file, keys):
    changes = [f"{key}={toml(value)}" for key, value in keys.items()]
    return outcome(lambda: make_plan(fedkd.load_scenario(file, changes)))


def toml(value):
    if isinstance(value, dict):
        return f"{{{', '.join(f'{key}={toml(item)}' for key, item in value.items())}}}"
    return f"[{', '.join(map(toml, value))}]" if isinstance(value, list) else json.dumps(value)


@pytest.mark.parametrize("seed", range(20))
def test_request_has_one_outcome(seed, monkeypatch):
    arguments, keys = draw(seed)
    expected = plan_fit(monkeypatch, label="outcome", **arguments)
    data = {"source": SITES, "input_type": "table", "label_column": "outcome"}
    assert outcome(lambda: fedkd.plan({"data": data}, keys)) == expected
    # Whoever wants no draft says so to `init`, which otherwise writes one.
    has_public_layout = arguments["public"] and arguments["share"]
    options = ["--public", "public.csv", "--share", "probabilities"] if has_public_layout else []
    command("init", *SITES, "a.toml", "--label", "outcome", *options)
    assert plan_file("a.toml", keys) == expected
    assert isinstance(expected, list) or not expected["hides a draft"]


def released(result):
    return {entry["kind"] for entry in result.seeds[0].records("ledger")}


@pytest.mark.parametrize("seed", range(100, 105))
def test_child_releases_nothing_that_its_parent_did_not(seed, monkeypatch):
    arguments, _ = draw(seed)
    arguments["schema"] = "declared.json"
    if "own budgets" in list(DP)[seed % len(DP)] or "noise" in list(DP)[seed % len(DP)]:
        arguments["public"] = "public.csv"  # Clients with DP-SGD send no statistics.
    first = plan_fit(monkeypatch, label="outcome", **arguments)
    parent = fedkd.fit(SITES, "outcome", **arguments, n_jobs=1, progress=False)
    Path("next.toml").write_text(f'name = "next"\ndata.source = {json.dumps(SITES)}\n')
    keys = SMALL | {"run.parent": str(parent.folder)}
    update = plan_fit(monkeypatch, parent=parent, overrides=SMALL)
    assert update | {"algorithm": ""} == first | {"algorithm": ""}
    assert outcome(lambda: fedkd.plan({"data.source": SITES}, keys)) == update
    assert plan_file("next.toml", keys) == update
    options = {"public": arguments["public"], "overrides": SMALL, "n_jobs": 1, "progress": False}
    child = fedkd.fit({"east": patients(80, 5)}, parent=parent.student, **options)
    assert released(child) <= released(parent)
