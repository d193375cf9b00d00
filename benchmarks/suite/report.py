"""Compare a run of the quality suite with earlier ones, pooled training and the sites alone."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import groupby
from statistics import fmean, stdev

from benchmarks.evidence import Record
from benchmarks.suite.cases import CASES
from benchmarks.suite.scores import METRICS

# A case regresses if it gets worse in any metric by more than both of these.
TOLERANCES = {"accuracy": 0.015, "auroc": 0.015, "nll": 0.02}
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


def regressions(current: Mapping[int, Record], earlier: Mapping[int, Record]) -> dict[str, float]:
    """Return by how much one case got worse in each metric that regressed, with the seeds as pairs.

    One seed has no standard error, so any loss above the metric's tolerance then counts.
    """
    seeds = current.keys() & earlier.keys()
    if not seeds:
        return {}
    found = {}
    for metric, tolerance in TOLERANCES.items():
        sign = -1 if metric == "nll" else 1
        losses = [sign * (earlier[seed][metric] - current[seed][metric]) for seed in seeds]
        standard_error = stdev(losses) / math.sqrt(len(losses)) if len(losses) > 1 else 0.0
        if fmean(losses) > max(tolerance, MAX_STANDARD_ERRORS * standard_error):
            found[metric] = fmean(losses)
    return found


def print_regressions(current: Scores, references: Mapping[str, Scores]) -> int:
    """Print each of the :func:`regressions` against each named run, and return their number."""
    findings = [
        f"! {case}: {metric} is {loss:.3f} worse than {name}"
        for case in sorted(current)
        for name, run in references.items()
        for metric, loss in regressions(current[case], run.get(case, {})).items()
    ]
    print(*findings, sep="\n")
    return len(findings)


def format_report(
    current: Scores, previous: Scores, pooled: Scores, alone: Scores, regressed: Collection[str]
) -> str:
    """Return a table of 80 columns, with the mean of each metric over the current run's seeds.

    Args:
        current: This run.
        previous: A stored run.
        pooled: Training on all sites' samples.
        alone: Each site's own model. A case that has it gets a second line.
        regressed: The cases to mark.
    """
    runs = (current, previous, pooled)
    titles = ("accuracy", "NLL", "AUROC", "pred./observed")
    lines = [_line("", titles), _line("", ["now prev pool"] * len(titles))]
    names = [name for name in CASES if name in current]
    for group, members in groupby(names, lambda name: CASES[name].group):
        cases = list(members)
        lines.append(group)
        for case in cases:
            lines.append(_line(case, list(_cells(runs, [case]))) + " !" * (case in regressed))
            if case in alone:
                own = [_format(_mean(alone, current, [case], metric)) for metric in METRICS]
                cells = [value.ljust(_COLUMN_WIDTH - 1) for value in own]
                lines.append(_line("  sites alone", cells).rstrip())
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
