"""The runs of fedkd. Runs of one case and seed share their teachers through the stage cache."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np

from benchmarks.evidence import Record
from benchmarks.quality.full.records import score, select_metrics
from benchmarks.quality.settings import UNCORRECTED, method
from benchmarks.quality.synthetic import Case, build_scenario
from fedkd._utils.files import read_arrays
from fedkd._utils.runtime import use_runtime
from fedkd.app.experiment.runner import open_engine, run_seed
from fedkd.app.report.results import SeedResult, read_result
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.plan import NATURAL_PARTITIONS
from fedkd.app.tasks.task_type import get_task
from fedkd.data.server_config import GENERATOR_BASELINE
from fedkd.methods import parse_methods

NUM_ROUNDS = 5


def _students(*methods: dict[str, Any], **tables: Any) -> dict[str, Any]:
    return {"method": list(methods), "run": {"baselines": False}, **tables}


def _published(*names: str) -> dict[str, Any]:
    """Configure co-distillation with the papers' unweighted mean of the clients."""
    methods = (method(name, weights="uniform", calibration="none") for name in names)
    return _students(
        *methods, aggregation=UNCORRECTED, rounds={"count": NUM_ROUNDS, "protocol": "consensus"}
    )


# Each run's changes to the scenario. KNOT is alone in its runs, so that their traffic is its own.
RUNS = {
    "synthetic": {"method": [method("knot")]},
    "public": {"method": [method("knot")]},
    "lelp": _students(method("lelp")),
    "ablation": _students(
        method("cross-entropy", "uniform", weights="uniform", aggregation=UNCORRECTED),
        method("cross-entropy", "size", aggregation=UNCORRECTED),
        method("cross-entropy", "prior", aggregation={"instance_weights": "none"}),
        method("cross-entropy", "open-set"),
    ),
    "feddf": _published("feddf", "fedmd"),  # both send the mean logits back to the clients
    "ds-fl": _published("ds-fl"),
}
PUBLIC_RUNS = ("public", "feddf", "ds-fl")


def run_scenario_of(case: Case, run: str, seed: int, folder: Path) -> Scenario:
    """Return the scenario of one of ``RUNS``, writing any data files to ``folder``."""
    case = replace(case, tables=case.tables | RUNS[run])
    return build_scenario(case, seed, folder, public=run in PUBLIC_RUNS)


def distill(scenario: Scenario) -> Record:
    """Run a scenario's only seed, without the report and the supervised baselines."""
    get_task(scenario).check(scenario)
    with use_runtime(scenario.run), open_engine(scenario) as grid_for:
        result = read_result(run_seed(scenario, scenario.seeds[0], grid_for))
    by_site = scenario.clients.partition.by in NATURAL_PARTITIONS
    scores = {each.key: result.methods[each.key] for each in parse_methods(scenario.method)}
    if GENERATOR_BASELINE in result.baselines:
        scores["statistics"] = result.baselines[GENERATOR_BASELINE]
    models = {name: select_metrics(values, by_site=by_site) for name, values in scores.items()}
    teachers = [f"teacher/{client}" for client in result.clients]
    if all(teacher in result.baselines for teacher in teachers):
        models["averaging"] = select_metrics(result.baselines["teachers-mean"], by_site=by_site)
        models["local"] = (_own_models if by_site else _mean_of_teachers)(result, teachers)
    up, down = result.training_bytes
    return {"models": models, "up": up, "down": down}


def _own_models(result: SeedResult, teachers: list[str]) -> Record:
    """Score the predictions of each site's teacher on that site's test samples."""
    predictions = read_arrays(result.folder.predictions_file)
    truth = read_arrays(result.folder.test_labels)
    owner = truth["client"].astype(np.int64)
    probs = np.stack([predictions[f"probs/{teacher}"] for teacher in teachers]).astype(np.float64)
    own = probs[owner, np.arange(len(owner))]
    own /= own.sum(axis=1, keepdims=True)  # They are stored as float16.
    return score(own, truth["test"].astype(np.int64), owner, list(result.clients))


def _mean_of_teachers(result: SeedResult, teachers: list[str]) -> Record:
    """Average the teachers' scores on the whole test set."""
    scores = [select_metrics(result.baselines[teacher], by_site=False) for teacher in teachers]
    return {name: round(fmean(each[name] for each in scores), 5) for name in scores[0]}
