"""Export the method comparison as a publication figure."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fedkd.app.report.formatting import shorten
from fedkd.app.report.summary import Summary

# Keep text editable in both formats, so that a publisher can substitute fonts.
_STYLE: dict[str, Any] = {
    **{"svg.fonttype": "none", "svg.hashsalt": "fedkd", "pdf.fonttype": 42},
    **{"text.parse_math": False, "font.size": 8, "axes.titlesize": 8},
    **{"axes.spines.top": False, "axes.spines.right": False, "axes.spines.left": False},
}
_METRICS = (
    *("accuracy", "macro_f1", "semantic_distance", "w1", "agreement", "kl"),
    *("npmi", "diversity", "perplexity"),
)
_MAX_PANELS = 4
_MAX_NAME_LENGTH = 40


def write_figure(metrics: Summary, file: Path, kind: str) -> None:
    """Plot each method's mean, 95 % interval and per-seed values. ``kind`` is "svg" or "pdf"."""
    methods = metrics.students
    shown = [
        name
        for name in _METRICS
        if name in metrics.titles and any(model.metrics[name].interval for model in methods)
    ][:_MAX_PANELS]
    style = mpl.rc_context(_STYLE)  # type: ignore[arg-type]  # the stubs want literal keys
    with style:
        size = (1.7 * len(shown) + 1.6, 0.7 + 0.2 * len(methods))
        figure = Figure(figsize=size, layout="constrained")
        panels = figure.subplots(1, len(shown), sharey=True, squeeze=False)[0]
        for panel, name in zip(panels, shown, strict=True):
            _draw_metric(panel, metrics, name)
        file.parent.mkdir(parents=True, exist_ok=True)
        date_key = "Date" if kind == "svg" else "CreationDate"
        figure.savefig(file, format=kind, metadata={date_key: None})


def _draw_metric(panel: Axes, metrics: Summary, name: str) -> None:
    methods = metrics.students
    metric = metrics.titles[name]
    panel.set_title(f"{metric.title} {metric.arrow}", loc="left")
    panel.set_yticks(range(len(methods)), [shorten(m.name, _MAX_NAME_LENGTH) for m in methods])
    panel.set_ylim(len(methods) - 0.5, -0.5)
    panel.tick_params(axis="y", length=0)
    panel.locator_params(axis="x", nbins=4)
    panel.grid(axis="x", color="0.88", linewidth=0.6)
    panel.set_axisbelow(True)
    for y, model in enumerate(methods):
        stats = model.metrics[name]
        if stats.interval is None:
            continue
        seeds = [value for value in stats.values if value is not None]
        panel.scatter(seeds, [y] * len(seeds), s=7, color="0.6", linewidth=0)
        if stats.interval.bounds:
            panel.plot(stats.interval.bounds, [y] * 2, color="#2f74b5", linewidth=1.5)
        panel.scatter(stats.interval.mean, y, s=18, color="#2f74b5", zorder=3)
