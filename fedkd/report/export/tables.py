"""A run's figures as tables for other programs: csv, parquet, and LaTeX for a paper."""

from __future__ import annotations

import csv
import re
from collections.abc import Iterator, Mapping
from io import StringIO
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from fedkd._utils.files import write_text
from fedkd.metrics.intervals import PairedDifference
from fedkd.metrics.scores import GAP_METRICS
from fedkd.report.formatting import MINUS, format_interval, join_words
from fedkd.report.metrics import Metric, MetricStats
from fedkd.report.summary import Summary, SummaryRow

Cell = str | float | None
_LATEX = {
    **{sign: f"\\{sign}" for sign in "&%$#_{}"},
    **{"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"},
    **{"θ": r"$\theta$", "γ": r"$\gamma$", "±": r"$\pm$", MINUS: "$-$", "–": "--"},
    **{"↑": r"$\uparrow$", "↓": r"$\downarrow$"},
}


def write_csv(metrics: Summary, file: Path) -> None:
    """Write a line for every model, client and measure; numbers are exactly those measured."""
    columns = metric_columns(metrics)
    text = StringIO(newline="")
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(columns)
    writer.writerows(zip(*columns.values(), strict=True))
    write_text(file, text.getvalue())


def write_parquet(metrics: Summary, file: Path) -> None:
    """Write the same columns as :func:`write_csv`, with their types."""
    texts = ("model", "kind", "client", "metric")
    columns = {
        name: pa.array(values, pa.string() if name in texts else pa.float64())
        for name, values in metric_columns(metrics).items()
    }
    file.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), file)


def metric_columns(metrics: Summary) -> dict[str, list[Cell]]:
    """Return the figures as columns of one length.

    ``model``, ``kind`` (method or reference), ``client`` ("" for the test rows of all), ``metric``;
    ``mean`` with the ends ``low`` and ``high`` of its 95 % interval; ``difference`` from the
    baseline, paired by seed, with its own ends; and a column for the value of each seed.
    """
    lines = [line for model in metrics.models for line in _lines(model, metrics)]
    names = dict.fromkeys(name for line in lines for name in line)
    return {name: [line[name] for line in lines] for name in names}


def _lines(model: SummaryRow, metrics: Summary) -> Iterator[dict[str, Cell]]:
    """Yield a line for each measure, first of all test rows, then of those of each client."""
    kind = "method" if model.is_method else "baseline"
    for client, measures in {"": model.metrics, **model.clients}.items():
        for name, measured in measures.items():
            if measured.interval is None:
                continue
            difference = None if client else model.paired.get(name)
            yield {
                **{"model": model.name, "kind": kind, "client": client, "metric": name},
                **_spread(measured, difference),
                **{
                    f"seed {seed}": value
                    for seed, value in zip(metrics.seeds, measured.values, strict=True)
                },
            }


def _spread(stats: MetricStats, difference: PairedDifference | None) -> dict[str, Cell]:
    values: dict[str, Cell] = {}
    intervals = {
        "": stats.interval,
        "difference": None if difference is None else difference.interval,
    }
    for name, interval in intervals.items():
        low, high = (None, None) if interval is None else interval.bounds or (None, None)
        values[name or "mean"] = None if interval is None else interval.mean
        prefix = f"{name} " if name else ""
        values |= {f"{prefix}low": low, f"{prefix}high": high}
    return values


def latex_table(metrics: Summary) -> str:
    """Return the methods as a table for a paper: booktabs, intervals, the best value bold."""
    methods = metrics.students
    titles = {
        name: measure
        for name, measure in metrics.titles.items()
        if name not in GAP_METRICS and any(model.metrics[name].interval for model in methods)
    }
    best = {name: _best(methods, name, measure) for name, measure in titles.items()}
    heads = [escape_latex(f"{m.title} {m.arrow}".strip()) for m in titles.values()]
    lines = [
        "% needs \\usepackage{booktabs}",
        "\\begin{tabular}{l" + "r" * len(titles) + "}",
        "\\toprule",
        " & ".join(["Method", *heads]) + r" \\",
        "\\midrule",
        *(" & ".join(_latex_cells(model, titles, best)) + r" \\" for model in methods),
        "\\bottomrule",
        "\\end{tabular}",
    ]
    seeds = f"seeds {join_words(metrics.seeds)}"
    spread = " $\\pm$ half width of the 95 \\% interval" if len(metrics.seeds) > 1 else ""
    note = f"% {escape_latex(metrics.scenario)}, {seeds}: mean{spread}"
    bold = "% bold: the best mean, whether or not that is more than chance"
    return "\n".join([note, bold, *lines]) + "\n"


def _best(methods: list[SummaryRow], name: str, metric: Metric) -> float | None:
    """Return the best of several means as it is printed, so that equal figures are bold alike."""
    intervals = [model.metrics[name].interval for model in methods]
    means = [round(i.mean, metric.decimals) for i in intervals if i is not None]
    if metric.higher_is_better is None or len(means) < 2:
        return None
    return max(means) if metric.higher_is_better else min(means)


def _latex_cells(
    model: SummaryRow, titles: Mapping[str, Metric], best: Mapping[str, float | None]
) -> Iterator[str]:
    yield escape_latex(model.name)
    for name, measure in titles.items():
        interval = model.metrics[name].interval
        text = escape_latex(format_interval(interval, measure.decimals))
        bold = interval is not None and round(interval.mean, measure.decimals) == best[name]
        mean, sign, spread = text.partition(r" $\pm$ ")
        yield f"\\textbf{{{mean}}}{sign}{spread}" if bold else text


def escape_latex(text: str) -> str:
    """Return a name from data as LaTeX prints it."""
    return re.sub("|".join(map(re.escape, _LATEX)), lambda sign: _LATEX[sign[0]], text)
