"""Export a run's metrics as CSV, Parquet or LaTeX tables."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import pandas as pd

from fedkd._utils.files import write_text
from fedkd.app.report.formatting import MINUS, format_interval, join_words
from fedkd.app.report.metrics import Metric
from fedkd.app.report.summary import MAX_TEACHERS, Summary, SummaryRow
from fedkd.metrics.scores import GAP_METRICS

Cell = str | float | None
_LATEX = {
    **{sign: f"\\{sign}" for sign in "&%$#_{}"},
    **{"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"},
    **{"θ": r"$\theta$", "γ": r"$\gamma$", "±": r"$\pm$", MINUS: "$-$", "–": "--"},
    **{"↑": r"$\uparrow$", "↓": r"$\downarrow$"},
}


def write_csv(metrics: Summary, file: Path) -> None:
    """Write one row per model, client and metric, at full precision."""
    write_text(file, _metrics_frame(metrics).to_csv(index=False))


def write_parquet(metrics: Summary, file: Path) -> None:
    """Write the table of :func:`write_csv` as a Parquet file with typed columns."""
    file.parent.mkdir(parents=True, exist_ok=True)
    _metrics_frame(metrics).to_parquet(file)


def _metrics_frame(metrics: Summary) -> pd.DataFrame:
    """Return the metrics as a long-format table.

    The columns are ``model``, ``kind`` (method or baseline), ``client`` (empty for the pooled test
    set), ``metric``, ``mean`` with the 95 % interval ``low`` to ``high``, the paired ``difference``
    from the baseline method with its interval, and one column per seed.
    """
    frame = pd.DataFrame(row for model in metrics.models for row in _records(model, metrics))
    return frame.astype(dict.fromkeys(frame.loc[:, "mean":], float))


def _records(model: SummaryRow, metrics: Summary) -> Iterator[dict[str, Cell]]:
    """Yield one record per metric for the pooled test set, then for each client's test set."""
    kind = "method" if model.is_method else "baseline"
    for client, by_metric in {"": model.metrics, **model.clients}.items():
        for name, stats in by_metric.items():
            if stats.interval is None:
                continue
            difference = None if client else model.paired.get(name)
            change = difference.interval if difference else None
            row: dict[str, Cell] = {"model": model.name, "kind": kind, "client": client}
            row |= {"metric": name, "mean": stats.interval.mean}
            row["low"], row["high"] = stats.interval.bounds or (None, None)
            row["difference"] = change.mean if change else None
            bounds = change.bounds if change else None
            row["difference low"], row["difference high"] = bounds or (None, None)
            yield row | {f"seed {s}": v for s, v in zip(metrics.seeds, stats.values, strict=True)}


def latex_table(metrics: Summary) -> str:
    """Format the methods and then the baselines as a booktabs table, the best method in bold."""
    methods = metrics.students
    titles = {
        name: metric
        for name, metric in metrics.titles.items()
        if name not in GAP_METRICS and any(model.metrics[name].interval for model in methods)
    }
    best = {name: _best(methods, name, metric) for name, metric in titles.items()}
    headers = [escape_latex(f"{m.title} {m.arrow}".strip()) for m in titles.values()]
    baselines = [
        " & ".join(_latex_cells(model, titles, {})) + r" \\"
        for model in metrics.select_baselines(MAX_TEACHERS)
    ]
    lines = [
        "% needs \\usepackage{booktabs}",
        "\\begin{tabular}{l" + "r" * len(titles) + "}",
        "\\toprule",
        " & ".join(["Method", *headers]) + r" \\",
        "\\midrule",
        *(" & ".join(_latex_cells(model, titles, best)) + r" \\" for model in methods),
        *(["\\midrule", *baselines] if baselines else []),
        "\\bottomrule",
        "\\end{tabular}",
    ]
    seeds = f"seeds {join_words(metrics.seeds)}"
    spread = " $\\pm$ half-width of the 95 \\% interval" if len(metrics.seeds) > 1 else ""
    note = f"% {escape_latex(metrics.scenario)}, {seeds}: mean{spread}"
    bold = "% bold: best mean among the methods, not necessarily significant"
    return "\n".join([note, bold, *lines]) + "\n"


def _best(methods: list[SummaryRow], name: str, metric: Metric) -> float | None:
    """Return a metric's best mean after rounding, so that ties are all bold in the LaTeX table."""
    intervals = [model.metrics[name].interval for model in methods]
    means = [round(i.mean, metric.decimals) for i in intervals if i is not None]
    if metric.higher_is_better is None or len(means) < 2:
        return None
    return max(means) if metric.higher_is_better else min(means)


def _latex_cells(
    model: SummaryRow, titles: Mapping[str, Metric], best: Mapping[str, float | None]
) -> Iterator[str]:
    yield escape_latex(model.name)
    for name, metric in titles.items():
        interval = model.metrics[name].interval
        text = escape_latex(format_interval(interval, metric.decimals))
        bold = interval is not None and round(interval.mean, metric.decimals) == best.get(name)
        mean, sign, spread = text.partition(r" $\pm$ ")
        yield f"\\textbf{{{mean}}}{sign}{spread}" if bold else text


def escape_latex(text: str) -> str:
    """Escape LaTeX special characters and convert symbols such as ± to LaTeX commands."""
    return "".join(_LATEX.get(char, char) for char in text)
