"""Generate the tables between ``<!-- results:NAME -->`` and ``<!-- end -->`` in the page.

A cell names its number of seeds if that is below the planned three, and has a dash if it is zero.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy as np

from benchmarks.quality.full import flamby
from benchmarks.quality.full.cases import (
    ABLATED,
    CASES,
    LABEL_SKEW,
    MULTI_ROUND,
    NATURAL,
    SEEDS,
    is_planned,
)
from benchmarks.quality.full.records import Results
from fedkd.app.report.formatting import DASH, format_interval, format_number
from fedkd.metrics.intervals import confidence_interval, paired_difference

PAGE = Path(__file__).parents[3] / "docs" / "benchmark.md"
README = PAGE.parents[1] / "README.md"
_MARKER = re.compile(r"(<!-- results:(\S+) -->\n).*?(<!-- end -->)", re.DOTALL)


class Row(NamedTuple):
    """A model of a run. A ``variant``, such as "/dp", is appended to the name of the case."""

    title: str
    run: str
    model: str
    variant: str = ""

    def values(self, results: Results, case: str, *path: str) -> dict[int, float]:
        """Return one of the model's metrics by seed."""
        return results.by_seed(case + self.variant, self.run, "models", self.model, *path)


LOCAL = Row("Local-only", "synthetic", "local")
AVERAGING = Row("Plain averaging", "synthetic", "averaging")
STATISTICS = Row("Statistics only", "synthetic", "statistics")
KNOT = Row("fedkd", "synthetic", "knot")
PUBLIC = Row("fedkd, public samples", "public", "knot")
FEDAVG = Row("FedAvg", "fedavg", "fedavg")
XGBOOST = Row("Federated XGBoost", "xgboost", "xgboost")
POOLED = Row("Pooled", "pooled", "pooled")
LOGISTIC = Row("Pooled logistic regression", "pooled", "logistic")
LELP = Row("fedkd, `lelp`", "lelp", "lelp")
PRIVATE = Row("fedkd, ε = 1", "synthetic", "knot", "/dp")
ROWS = (LOCAL, AVERAGING, STATISTICS, KNOT, LELP, PRIVATE, PUBLIC, FEDAVG, XGBOOST, POOLED)
ABLATION = (
    Row("Student of the plain average", "ablation", "uniform"),
    Row("+ size weights", "ablation", "size"),
    Row("+ prior correction", "ablation", "prior"),
    Row("+ open-set weights", "ablation", "open-set"),
    Row("+ KNOT's loss and temperature", "synthetic", "knot"),
)
ROUNDS = (
    Row("FedMD, 5 rounds", "feddf", "fedmd"),
    Row("FedDF, 5 rounds", "feddf", "feddf"),
    Row("DS-FL, 5 rounds", "ds-fl", "ds-fl"),
    PUBLIC._replace(title="fedkd, 1 round"),
    FEDAVG,
    Row("FedProx", "fedprox", "fedprox"),
)
RISK_COLUMNS = {
    "auroc": "AUROC",
    "brier": "Brier",
    "ece": "ECE",
    "predicted_observed": "Predicted / observed",
}


def _with_seeds(text: str, num_seeds: int) -> str:
    if num_seeds >= len(SEEDS):
        return text
    return f"{text} ({num_seeds} seed{'s' * (num_seeds > 1)})"


def format_mean(values: Mapping[int, float], decimals: int = 3) -> str:
    """Format the mean and 95% interval of values by seed."""
    if not values:
        return DASH
    text = format_interval(confidence_interval(list(values.values())), decimals)
    return _with_seeds(text, len(values))


def format_difference(
    values: Mapping[int, float], baseline: Mapping[int, float], decimals: int = 3
) -> str:
    """Format the paired difference on the common seeds, in bold if its interval excludes zero."""
    seeds = sorted(values.keys() & baseline.keys())
    if not seeds:
        return DASH
    difference = paired_difference([values[s] for s in seeds], [baseline[s] for s in seeds])
    text = format_interval(difference.interval, decimals, signed=True)
    return _with_seeds(f"**{text}**" if difference.excludes_zero else text, len(seeds))


def site_gains(results: Results, case: str, row: Row) -> list[float]:
    """Return how much lower each site's Brier score is than its own model's, over common seeds."""
    own, other = (each.values(results, case, "sites") for each in (LOCAL, row))
    seeds = sorted(own.keys() & other.keys())
    return [
        fmean(own[seed][site]["brier"] - other[seed][site]["brier"] for seed in seeds)
        for site in (own[seeds[0]] if seeds else ())
    ]


def _table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = (f"| {' | '.join(row)} |" for row in (header, ["---"] * len(header), *rows))
    return "\n".join(lines).replace(" ± ", "\N{NO-BREAK SPACE}±\N{NO-BREAK SPACE}")


def _planned(rows: Iterable[Row], cases: Sequence[str]) -> list[Row]:
    return [row for row in rows if any(is_planned(case + row.variant, row.run) for case in cases)]


def _natural(results: Results, case: str) -> str:
    """Tabulate the discrimination, calibration and per-site gain of each model."""
    is_table = is_planned(case, XGBOOST.run)
    lines = []
    for row in _planned([*ROWS, LOGISTIC] if is_table else ROWS, [case]):
        columns = {metric: row.values(results, case, metric) for metric in RISK_COLUMNS}
        means = [
            format_number(fmean(values.values()), 4 if metric == "brier" else 3) if values else DASH
            for metric, values in columns.items()
        ]
        gains = [] if row is LOCAL else site_gains(results, case, row)
        sites = [DASH, DASH]
        if gains:
            count = f"{sum(gain > 0 for gain in gains)} of {len(gains)}"
            sites = [count, format_number(min(gains), 4, signed=True)]
        lines.append([row.title, str(len(columns["auroc"])), *means, *sites])
    differences = (
        format_difference(KNOT.values(results, case, name), FEDAVG.values(results, case, name), 4)
        for name in ("auroc", "brier", "ece")
    )
    lines.append(["fedkd − FedAvg", "", *differences, "", "", ""])
    return _table(["", "Seeds", *RISK_COLUMNS.values(), "Sites that gain", "Smallest gain"], lines)


def _flamby(results: Results) -> str:
    lines = []
    for row in _planned([*ROWS, LOGISTIC], ["flamby"]):
        means = {
            seed: fmean(scores["accuracy"] for scores in sites.values())
            for seed, sites in row.values(results, "flamby", "sites").items()
        }
        overall = row.values(results, "flamby", "accuracy")
        lines.append([row.title, format_mean(overall), format_mean(means)])
    for name, scores in flamby.PUBLISHED.items():
        lines.append([f"*Published:* {name}", *map(format_number, scores)])
    return _table(["", "All test patients", "Mean over hospitals"], lines)


def _by_case(
    cases: Sequence[str],
    rows: Iterable[Row],
    cell: Callable[[str, Row], str],
    *footer: Sequence[str],
) -> str:
    lines = [[row.title, *(cell(case, row) for case in cases)] for row in _planned(rows, cases)]
    titles = (CASES[case].title.removesuffix(" (AUROC)") for case in cases)
    return _table(["", *titles], [*lines, *footer])


def _metric(results: Results, metric: str, case: str, row: Row) -> str:
    return format_mean(row.values(results, case, metric))


def _against_fedavg(results: Results, cases: Sequence[str], ours: Row = KNOT) -> str:
    differences = (
        format_difference(*(row.values(results, case, "accuracy") for row in (ours, FEDAVG)))
        for case in cases
    )
    footer = [f"{ours.title} − FedAvg", *differences]
    return _by_case(cases, ROWS, partial(_metric, results, "accuracy"), footer)


def _megabytes(results: Results, case: str, row: Row) -> str:
    """Return the mean traffic. FedAvg pays only for the rounds until it reaches its accuracy."""
    needed = {
        seed: (np.argmax(np.array(curve) >= curve[-1]) + 1) / len(curve)
        for seed, curve in results.by_seed(case, row.run, "accuracy_by_round").items()
    }
    up, down = (
        [size * needed.get(seed, 1) for seed, size in results.by_seed(case, row.run, key).items()]
        for key in ("up", "down")
    )
    return f"{fmean(up) / 1e6:.1f} / {fmean(down) / 1e6:.1f}" if up else DASH


def render_readme(results: Results) -> str:
    """Return the text of the README with its table of the two clinical federations updated."""
    sites = {"heart_disease": "Heart disease, 4 hospitals", "gusto": "GUSTO, 16 regions"}
    rows = {
        "Each site alone": LOCAL,
        "**fedkd**": KNOT,
        "**fedkd, ε = 1**": PRIVATE,
        "FedAvg, 50 rounds": FEDAVG,
        "Pooled logistic regression": LOGISTIC,
    }

    def cell(case: str, row: Row) -> str:
        values = row.values(results, case, "auroc").values()
        return _with_seeds(format_number(fmean(values)), len(values)) if values else DASH

    lines = [[title, *(cell(case, row) for case in sites)] for title, row in rows.items()]
    table = _table(["Test AUROC", *sites.values()], lines)
    return _MARKER.sub(lambda m: f"{m[1]}\n{table}\n\n{m[3]}", README.read_text("utf-8"))


def render(results: Results) -> str:
    """Return the text of the page with all tables updated."""
    accuracy = partial(_metric, results, "accuracy")
    senders = (KNOT, PUBLIC, FEDAVG, XGBOOST)
    tables = {
        **{case: _natural(results, case) for case in NATURAL},
        "flamby": _flamby(results),
        "label-skew": _against_fedavg(results, LABEL_SKEW),
        "calibration": _by_case(LABEL_SKEW, ROWS[2:], partial(_metric, results, "ece")),
        "fine-tuned": _against_fedavg(results, ["fine-tuned"]),
        "iid": _against_fedavg(results, ["fashion_mnist/iid"], PUBLIC),
        "ablation": _by_case(ABLATED, ABLATION, accuracy),
        "rounds": _by_case(MULTI_ROUND, ROUNDS, accuracy),
        "traffic": _by_case((*NATURAL, *LABEL_SKEW), senders, partial(_megabytes, results)),
    }
    return _MARKER.sub(lambda m: f"{m[1]}\n{tables[m[2]]}\n\n{m[3]}", PAGE.read_text("utf-8"))
