"""Print a run of the quality suite beside the published and the best accepted scores."""

import math
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from statistics import fmean

from benchmarks.suite.best import Scores
from benchmarks.suite.cases import CASES
from benchmarks.suite.federations import FEDERATIONS

TITLES = {"accuracy": "accuracy", "nll": "NLL", "auroc": "AUROC"}
_NAME_WIDTH = 24
_COLUMN_WIDTH = 17


def format_report(
    current: Scores, published: Scores, best: Scores, regressed: Collection[str]
) -> str:
    """Return a table of 80 columns, with the mean of each metric over the current run's seeds.

    Args:
        current: This run.
        published: The run that the pages show.
        best: The best accepted scores.
        regressed: The cases to mark.
    """
    runs = (current, published, best)
    lines = [_line("", list(TITLES.values())), _line("", ["now publ best"] * len(TITLES))]
    names = [name for name in (*CASES, *FEDERATIONS) if name in current]
    for group, members in groupby(names, _group):
        cases = list(members)
        lines.append(group)
        for case in cases:
            lines.append(_line(case, list(_cells(runs, [case]))) + " !" * (case in regressed))
        lines.append(_line("mean", list(_cells(runs, cases))))
    lines += ["", _line("Mean of all", list(_cells(runs, names)))]
    return "\n".join(lines)


def _group(case: str) -> str:
    return CASES[case].group if case in CASES else "Through fit"


def _cells(runs: Sequence[Scores], cases: Sequence[str]) -> Iterator[str]:
    """Yield one cell per metric. A run that lacks any of the first one's seeds shows a dash."""
    for metric in TITLES:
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
