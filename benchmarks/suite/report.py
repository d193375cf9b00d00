"""Compare a run of the quality suite with an earlier one and with pooled training."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from statistics import fmean, stdev

from benchmarks.evidence import Record
from benchmarks.suite.cases import CASES
from benchmarks.suite.scores import METRICS

# A case regresses if it loses more than both.
MAX_ACCURACY_LOSS = 0.015
MAX_STANDARD_ERRORS = 2

Scores = Mapping[str, Mapping[int, Record]]  # the metrics by case and seed
_NAME_WIDTH = 17
_COLUMN_WIDTH = 15


def by_case(records: Sequence[Record], *models: str) -> dict[str, dict[int, Record]]:
    """Index the metrics of a model. Of several, each case takes the one with the lowest NLL.

    Choosing on test data flatters the pooled reference, and never fedkd.
    """
    scores = {}
    for case in {record["case"] for record in records}:
        own = [record for record in records if record["case"] == case]
        losses = {m: fmean(record[m]["nll"] for record in own) for m in models if m in own[0]}
        best = min(losses, key=losses.__getitem__)
        scores[case] = {record["seed"]: record[best] for record in own}
    return scores


def regresses(current: Mapping[int, Record], previous: Mapping[int, Record]) -> bool:
    """Return whether one case lost accuracy beyond chance, with the seeds as pairs.

    One seed has no standard error, so any loss above :data:`MAX_ACCURACY_LOSS` then counts.
    """
    seeds = current.keys() & previous.keys()
    losses = [previous[seed]["accuracy"] - current[seed]["accuracy"] for seed in seeds]
    if not losses:
        return False
    standard_error = stdev(losses) / math.sqrt(len(losses)) if len(losses) > 1 else 0.0
    return fmean(losses) > max(MAX_ACCURACY_LOSS, MAX_STANDARD_ERRORS * standard_error)


def format_report(current: Scores, previous: Scores, pooled: Scores) -> str:
    """Return a table of 80 columns, with the mean of each metric over the current run's seeds."""
    runs = (current, previous, pooled)
    titles = ("accuracy", "NLL", "AUROC", "pred./observed")
    lines = [_line("", titles), _line("", ["now prev pool"] * len(titles))]
    names = [name for name in CASES if name in current]
    for group, members in groupby(names, lambda name: CASES[name].group):
        cases = list(members)
        lines.append(group)
        for case in cases:
            is_worse = regresses(current[case], previous.get(case, {}))
            lines.append(_line(case, list(_cells(runs, [case]))) + " !" * is_worse)
        lines.append(_line("mean", list(_cells(runs, cases))))
    lines += ["", _line("Mean of all", list(_cells(runs, names)))]
    return "\n".join(lines)


def _cells(runs: Sequence[Scores], cases: Sequence[str]) -> Iterator[str]:
    """Yield one cell per metric. A run that lacks any of the first one's seeds shows a dash."""
    for metric in METRICS:
        yield " ".join(_format(_mean(run, runs[0], cases, metric)) for run in runs)


def _mean(run: Scores, current: Scores, cases: Sequence[str], metric: str) -> float:
    return fmean(
        fmean(run.get(case, {}).get(seed, {}).get(metric, math.nan) for seed in current[case])
        for case in cases
    )


def _format(value: float) -> str:
    if math.isnan(value):
        return "   –"
    return f"{value:.3f}".removeprefix("0")[:4]


def _line(name: str, cells: Sequence[str]) -> str:
    columns = (cell.rjust(_COLUMN_WIDTH) for cell in cells)
    return name.ljust(_NAME_WIDTH) + "".join(columns)
