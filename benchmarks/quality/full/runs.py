"""The ways to train that the benchmark compares with the quality suite's default rounds."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.evidence import Record, find_result, grid
from benchmarks.quality.full import flamby, supervised
from benchmarks.quality.settings import MLP
from benchmarks.suite import cases as suite
from benchmarks.suite.scores import (
    PooledData,
    owners,
    score_alone,
    score_fedkd,
    score_pooled_with_site,
)
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario


def _flamby_split(folder: Path, seed: int) -> suite.Tables:
    return flamby.write_split(suite.data_dir() / "heart_disease", folder)


CASES = suite.CASES | {"flamby": suite.Case("Sites", MLP, _flamby_split)}
SEEDS = (0, 1, 2)
CLINICAL = ("heart", "gusto", "gusto/200")
TEXTS = tuple(name for name, case in CASES.items() if case.group == "Texts")
SKEWED = tuple(f"{name}/skew" for name in suite.TABLES)
NATURAL = suite.NATURAL_FEDERATIONS
SMALL = tuple(suite.SMALL_FEDERATIONS)
NON_IID = (*CLINICAL, *NATURAL, *TEXTS, *SKEWED)
PRIVATE = (*CLINICAL, "banking77/minilm")
LOSSES = ("heart", "car/skew", "ag_news/bow")
# Tuning is expensive on these, so later seeds reuse the hyperparameters of the first.
TUNED_ONCE = ("gusto", "banking77/minilm", "clinc150/minilm", "banking77/bow", "amazon/bow")

# The cases of each run. The suite itself stores the rounds of all other cases.
RUNS = {
    "pooled": (*NON_IID, *SMALL, "flamby"),
    "alone": (*CLINICAL, "amazon/bow"),
    "fedavg": (*NON_IID, *SMALL, "flamby"),
    "one-round": (*NON_IID, *SMALL),
    "client-models": NATURAL,
    "pooled-with-site": NATURAL,
    "epsilon-1": PRIVATE,
    "epsilon-8": PRIVATE,
    "rounds": ("flamby",),
    "xgboost": CLINICAL,
    "cross-entropy": LOSSES,
    "lelp": ("heart", "car/skew"),  # It needs a hidden layer, which a bag of words lacks.
}
SINGLE_SEED_RUNS = ("cross-entropy", "lelp")  # for their cost
EPSILONS = {"epsilon-1": 1.0, "epsilon-8": 8.0}
CHANGES = {
    "one-round": {"algorithm": {"rounds": 1}},
    "cross-entropy": {"method": [{"name": "cross-entropy"}]},
    "lelp": {"method": [{"name": "lelp"}]},
}


def planned_runs(seeds: Sequence[int] = SEEDS) -> list[Record]:
    """Return the ``case``, ``run`` and ``seed`` of each record, one seed after the other."""
    return [
        key
        for seed in seeds
        for run, cases in RUNS.items()
        if seed == SEEDS[0] or run not in SINGLE_SEED_RUNS
        for key in grid(case=cases, run=[run], seed=[seed])
    ]


def scenario_of(case: str, run: str, seed: int, folder: Path) -> Scenario:
    """Return the scenario of one run, and write its files to ``folder``."""
    if run in CHANGES:
        return parse_scenario(CASES[case].tables(seed, folder) | CHANGES[run])
    return CASES[case].scenario(seed, folder, EPSILONS.get(run))


def score_client_models(scenario: Scenario) -> Record:
    """Score each site's personalized model on its own test samples, all taken together."""
    data = PooledData.of(scenario)
    probs = np.empty((len(data.test), data.num_classes))
    for site, model in enumerate(run_scenario(scenario).client_models.values()):
        rows = np.flatnonzero(owners(data.test) == site)
        probs[rows] = model.output_probabilities(data.test.select(rows).inputs)
    return data.score_sites(probs)


def measure(results: Path, case: str, run: str, seed: int) -> Record:
    """Train one run's model and return its record.

    Args:
        results: The stored results, which may have tuned hyperparameters to reuse.
        case: A key of ``CASES``.
        run: A key of ``RUNS``.
        seed: Seed of the data splits and of training.
    """
    first = find_result(results, {"case": case, "run": run, "seed": SEEDS[0]}) or {}
    hyperparameters = first.get("hyperparameters", {}) if case in TUNED_ONCE else {}
    with TemporaryDirectory() as folder:
        scenario = scenario_of(case, run, seed, Path(folder))
        if run == "pooled":
            return supervised.train_pooled(PooledData.of(scenario))
        if run == "fedavg":
            return supervised.average_weights(PooledData.of(scenario), hyperparameters)
        if run == "xgboost":
            from benchmarks.quality.full.boosting import train_xgboost  # noqa: PLC0415 (optional)

            return train_xgboost(PooledData.of(scenario), hyperparameters)
        by_site = {
            "alone": score_alone,
            "client-models": score_client_models,
            "pooled-with-site": score_pooled_with_site,
        }
        return by_site.get(run, score_fedkd)(scenario)
