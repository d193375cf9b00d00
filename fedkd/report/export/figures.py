"""What the methods of a run reach as one figure for a paper, in a file of its own."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fedkd.report.formatting import shorten
from fedkd.report.summary import Summary

# Text stays text in both formats, so that a journal's fonts can take its place.
_STYLE: dict[str, Any] = {
    **{"svg.fonttype": "none", "svg.hashsalt": "fedkd", "pdf.fonttype": 42},
    **{"text.parse_math": False, "font.size": 8, "axes.titlesize": 8},
    **{"axes.spines.top": False, "axes.spines.right": False, "axes.spines.left": False},
}
_MEASURES = ("accuracy", "macro_f1", "semantic_distance", "w1", "npmi", "diversity", "perplexity")
_MAX_PANELS = 4
_LONGEST_NAME = 40


def write_figure(metrics: Summary, file: Path, kind: str) -> None:
    """Draw mean, 95 % interval and single seeds of every method.

    Args:
        metrics: of a run.
        file: what to write.
        kind: "svg" or "pdf", whatever the file is called.
    """
    methods = metrics.students
    shown = [
        name
        for name in _MEASURES
        if name in metrics.titles and any(model.metrics[name].interval for model in methods)
    ][:_MAX_PANELS]
    style = mpl.rc_context(_STYLE)  # type: ignore[arg-type]  # the stubs want literal keys
    with style:
        size = (1.7 * len(shown) + 1.6, 0.7 + 0.2 * len(methods))
        figure = Figure(figsize=size, layout="constrained")
        panels = figure.subplots(1, len(shown), sharey=True, squeeze=False)[0]
        for panel, name in zip(panels, shown, strict=True):
            _draw_measure(panel, metrics, name)
        file.parent.mkdir(parents=True, exist_ok=True)
        when = "Date" if kind == "svg" else "CreationDate"
        figure.savefig(file, format=kind, metadata={when: None})


def _draw_measure(panel: Axes, metrics: Summary, name: str) -> None:
    methods = metrics.students
    measure = metrics.titles[name]
    panel.set_title(f"{measure.title} {measure.arrow}", loc="left")
    panel.set_yticks(range(len(methods)), [shorten(m.name, _LONGEST_NAME) for m in methods])
    panel.set_ylim(len(methods) - 0.5, -0.5)
    panel.tick_params(axis="y", length=0)
    panel.locator_params(axis="x", nbins=4)
    panel.grid(axis="x", color="0.88", linewidth=0.6)
    panel.set_axisbelow(True)
    for place, model in enumerate(methods):
        measured = model.metrics[name]
        if measured.interval is None:
            continue
        seeds = [value for value in measured.values if value is not None]
        panel.scatter(seeds, [place] * len(seeds), s=7, color="0.6", linewidth=0)
        if measured.interval.bounds:
            panel.plot(measured.interval.bounds, [place] * 2, color="#2f74b5", linewidth=1.5)
        panel.scatter(measured.interval.mean, place, s=18, color="#2f74b5", zorder=3)
