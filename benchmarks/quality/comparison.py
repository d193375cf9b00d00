"""The cases of the quality suite beside FedAvg and pooled training, under DP, and site by site."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.baselines import supervised
from benchmarks.baselines.alone import score_own_rows
from benchmarks.evidence import Record, grid
from benchmarks.experiment import (
    FEDAVG,
    FEDKD,
    Column,
    Experiment,
    Results,
    Row,
    format_mean,
    format_mean_and_interval,
    format_table,
    scores_table,
)
from benchmarks.quality import flamby
from benchmarks.quality.settings import MLP
from benchmarks.suite import cases as suite
from benchmarks.suite.cases import SEEDS
from benchmarks.suite.scores import PooledData, owners, score_fedkd
from fedkd.app.report.summary_text import rounds_to_match
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.config import Scenario
from fedkd.metrics.intervals import paired_difference
from fedkd.results.formatting import DASH, format_interval


def _flamby_split(folder: Path, seed: int) -> suite.Tables:
    return flamby.write_split(suite.data_dir() / "heart_disease", folder)


CASES = suite.CASES | {"flamby": suite.Case("Sites", MLP, _flamby_split)}
NATURAL = suite.NATURAL_FEDERATIONS
SMALL = tuple(suite.SMALL_FEDERATIONS)
SKEWED = tuple(f"{name}/skew" for name in suite.TABLES)
COMPARED = tuple(name for name in suite.DEFAULT_CASES if name not in suite.ADDED_DATA)
PRIVATE = ("heart", "gusto/200", "banking77/minilm")
# Elsewhere, tuning FedAvg is expensive, so later seeds reuse the first one's learning rate.
TUNED_IN_EACH_SEED = ("heart", "flamby", *SMALL, *SKEWED)
EPSILONS = {"fedkd/8": 8.0, "fedkd/1": 1.0}
RUNS = {
    **dict.fromkeys(("fedkd", "fedavg", "pooled"), (*COMPARED, "flamby")),
    **dict.fromkeys(("alone", "personalized"), NATURAL),
    **dict.fromkeys(EPSILONS, PRIVATE),
}


def score_personalized(scenario: Scenario) -> Record:
    """Score each site's personalized model on its own test samples, all taken together."""
    data = PooledData.of(scenario)
    probs = np.empty((len(data.test), data.num_classes))
    for site, model in enumerate(run_scenario(scenario).client_models.values()):
        rows = np.flatnonzero(owners(data.test) == site)
        probs[rows] = model.output_probabilities(data.test.select(rows).inputs)
    return data.score_sites(probs)


def measure(case: str, run: str, seed: int) -> Record:
    """Train the model of one of ``RUNS``. All runs of a case and seed have the same samples."""
    with TemporaryDirectory() as folder:
        scenario = CASES[case].scenario(seed, Path(folder), EPSILONS.get(run))
        if run == "pooled":
            return supervised.train_pooled(PooledData.of(scenario))
        if run == "fedavg":
            first = EXPERIMENT.find(case=case, run=run, seed=SEEDS[0])
            reused = first["hyperparameters"] if first and case not in TUNED_IN_EACH_SEED else {}
            return supervised.average_weights(PooledData.of(scenario), reused)
        if run == "alone":
            return score_own_rows(PooledData.of(scenario))
        return score_personalized(scenario) if run == "personalized" else score_fedkd(scenario)


STATISTICS = Column("Statistics alone", "fedkd", "statistics")
POOLED = Column("Pooled", "pooled")
ALONE = Column("A site alone", "alone")
PERSONALIZED = Column("Personalized", "personalized")
MAIN = (STATISTICS, FEDKD, FEDAVG, POOLED)
PRIVACY = (Column("No DP", "fedkd"), Column("ε = 8", "fedkd/8"), Column("ε = 1", "fedkd/1"))
ROWS = {
    "heart": Row("Heart, 4 hospitals (AUROC)", ("heart",), "auroc"),
    "gusto": Row("GUSTO, 16 regions (AUROC)", ("gusto",), "auroc"),
    "gusto/200": Row("GUSTO, small sites (AUROC)", ("gusto/200",), "auroc"),
    "amazon/bow": Row("Amazon reviews (AUROC)", ("amazon/bow",), "auroc"),
    "natural": Row("Six natural federations", NATURAL),
    "small": Row("Three tiny federations", SMALL),
    "tables": Row("Twelve tables", SKEWED),
    "banking77/minilm": Row("Banking77, MiniLM", ("banking77/minilm",)),
    "clinc150/minilm": Row("CLINC150, MiniLM", ("clinc150/minilm",)),
    "banking77/bow": Row("Banking77, bag of words", ("banking77/bow",)),
    "ag_news/bow": Row("AG News, bag of words", ("ag_news/bow",)),
}
HEADLINE = ("tables", "banking77/minilm", "banking77/bow")


def fedavg_cost(fedavg: Record, accuracy: float) -> Record:
    """Return FedAvg's rounds and bytes until it first has ``accuracy``, or else its final one."""
    curve = fedavg["accuracy_by_round"]
    needed = rounds_to_match(curve, accuracy)
    return {name: fedavg[name] * needed / len(curve) for name in ("num_rounds", "up", "down")}


def site_gains(results: Results, case: str) -> list[float]:
    """Return by how much its personalized model lowers each site's log loss, over all seeds."""
    alone, joined = ([r["sites"] for r in results.of(case, c.run)] for c in (ALONE, PERSONALIZED))
    pairs = list(zip(alone, joined, strict=True))
    return [fmean(own[site] - shared[site] for own, shared in pairs) for site in alone[0]]


def _rows(names: Sequence[str]) -> list[Row]:
    return [ROWS.get(name, Row(f"`{name}`", (name,))) for name in names]


def _each_case(metric: str) -> list[Row]:
    return [Row(f"`{name}`", (name,), metric) for name in COMPARED]


def _natural(results: Results) -> str:
    columns = (ALONE, FEDKD, PERSONALIZED, FEDAVG, POOLED)
    lines = []
    for case in NATURAL:
        losses = (format_mean(c.values(results, Row(case, (case,), "nll"))) for c in columns)
        gains = site_gains(results, case)
        lines.append([f"`{case}`", *losses, f"{sum(gain > 0 for gain in gains)} of {len(gains)}"])
    return format_table(["Log loss", *(c.title for c in columns), "Sites that gain"], lines)


def _differences(results: Results) -> str:
    def cell(row: Row, baseline: Column) -> str:
        if not (theirs := baseline.values(results, row)):
            return DASH
        difference = paired_difference(FEDKD.values(results, row), theirs)
        text = format_interval(replace(difference.interval, std=None), signed=True)
        return f"**{text}**" if difference.excludes_zero else text

    baselines = (STATISTICS, FEDAVG, POOLED)
    rows = _rows([*ROWS, *NATURAL, *SMALL, *SKEWED])
    lines = [[row.title, *(cell(row, baseline) for baseline in baselines)] for row in rows]
    return format_table(["fedkd minus", *(baseline.title for baseline in baselines)], lines)


def _traffic(results: Results) -> str:
    """Tabulate the rows scored by accuracy, the only metric that FedAvg records by round."""

    def cell(records: Sequence[Record]) -> str:
        up, down = (fmean(record[name] for record in records) / 1e6 for name in ("up", "down"))
        return f"{up:.1f} / {down:.1f} ({fmean(record['num_rounds'] for record in records):.0f})"

    lines = []
    for row in (row for row in ROWS.values() if row.metric == "accuracy"):
        ours, theirs = (
            [record for case in row.cases for record in results.of(case, column.run)]
            for column in (FEDKD, FEDAVG)
        )
        accuracies = (record["student"]["accuracy"] for record in ours)
        lines.append(
            [row.title, cell(ours), cell(list(map(fedavg_cost, theirs, accuracies, strict=True)))]
        )
    return format_table(["MB up / down (rounds)", FEDKD.title, FEDAVG.title], lines)


def _flamby(results: Results) -> str:
    ours = [[c.title, format_mean(c.values(results, Row("", ("flamby",))))] for c in MAIN]
    published = [[f"Published: {name}", f"{score:.3f}"] for name, score in flamby.PUBLISHED.items()]
    return format_table(["", "Accuracy"], ours + published)


EXPERIMENT = Experiment(
    "comparison",
    [
        key
        for seed in SEEDS
        for run, cases in RUNS.items()
        for key in grid(case=cases, run=[run], seed=[seed])
    ],
    measure,
    {
        "headline": partial(scores_table, _rows(HEADLINE), (FEDKD, FEDAVG, POOLED)),
        "main": partial(scores_table, ROWS.values(), MAIN),
        "traffic": _traffic,
        "privacy": partial(
            scores_table, _rows(PRIVATE), PRIVACY, format_cell=format_mean_and_interval
        ),
        "natural": _natural,
        "differences": _differences,
        "cases": partial(scores_table, _each_case("accuracy"), MAIN, with_loss=True),
        "calibration": partial(scores_table, _each_case("ece"), MAIN),
        "flamby": _flamby,
    },
)
