"""The privacy-utility figure, for a paper and for the sweep's report."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from fedkd.app.baselines.dp_fedavg import DP_FEDAVG
from fedkd.app.report.charts.svg import BACKGROUND_COLOR, GRID_COLOR, MUTED_COLOR, TEXT_COLOR
from fedkd.app.report.metrics import Metric
from fedkd.app.report.summary import CENTRALIZED_BASELINE
from fedkd.app.sweep.curves import PRIVATE_VOTES, STATISTICS_ALONE, CurvePoint, PrivacyCurves
from fedkd.results.formatting import format_epsilon, format_model, shorten

FIGURE_NAME = "privacy-utility"
FORMATS = ("png", "pdf", "svg")
_PANEL_SIZE = (3.5, 2.6)  # inches: one column of a two-column paper
_MAX_COLUMNS = 2
_LEGEND_ROW_HEIGHT = 0.18
_MAX_LABEL_LENGTH = 26
_DODGE = 0.04  # of the axis, between the markers at one epsilon: a little more than their width
_MAX_CLUSTER = 0.6  # of the distance between two budgets, so that markers stay with their own
_PADDING = 0.03
_PAPER_STYLE: dict[str, Any] = {
    **{"svg.fonttype": "none", "svg.hashsalt": "fedkd", "pdf.fonttype": 42, "savefig.dpi": 300},
    **{"text.parse_math": False, "font.size": 8, "axes.titlesize": 8, "axes.linewidth": 0.6},
    **{"axes.spines.top": False, "axes.spines.right": False, "legend.frameon": False},
    **{"xtick.major.width": 0.6, "ytick.major.width": 0.6, "legend.fontsize": 7.5},
    "legend.title_fontsize": 7.5,
}
# Okabe and Ito's colors, with distinct markers and dashes for print in gray.
_METHOD_COLORS = ("#0072b2", "#009e73", "#cc79a7", "#56b4e9", "#e69f00")
_METHOD_MARKERS = ("o", "s", "D", "v", "P", "X")
_SHADE: dict[str, Any] = {"color": GRID_COLOR, "alpha": 0.35, "lw": 0}
_VERMILION = "#d55e00"
_BASELINE_STYLES: dict[str, dict[str, Any]] = {
    STATISTICS_ALONE: {"color": TEXT_COLOR, "marker": "o", "ls": "--", "mfc": BACKGROUND_COLOR},
    DP_FEDAVG: {"color": _VERMILION, "marker": "^", "ls": "-."},
    "fedavg": {"color": _VERMILION, "marker": "^", "ls": "none", "mfc": BACKGROUND_COLOR},
    CENTRALIZED_BASELINE: {"color": MUTED_COLOR, "ls": ":"},
}
_LABELS = {
    PRIVATE_VOTES: "Private votes",
    STATISTICS_ALONE: format_model(STATISTICS_ALONE).capitalize(),
    DP_FEDAVG: "DP-FedAvg",
    "fedavg": "FedAvg (no DP)",
    CENTRALIZED_BASELINE: f"{format_model(CENTRALIZED_BASELINE).capitalize()} (no DP)",
    **{"knot": "KNOT", "kd": "KD", "lelp": "LELP"},
    **{"fedmd": "FedMD", "ds-fl": "DS-FL", "cross-entropy": "Cross-entropy"},
}


@dataclass(frozen=True)
class _EpsilonAxis:
    """Places budgets on a logarithmic scale from 0 to 1, and infinity to the right of them.

    ``num_markers`` is the most markers that stand side by side at one epsilon.
    """

    budgets: Sequence[float]
    num_markers: int

    @property
    def dodge(self) -> float:
        gaps = np.diff([self.position(epsilon) for epsilon in self.budgets])
        return min(_DODGE, _MAX_CLUSTER * float(gaps.min(initial=1)) / self.num_markers)

    @property
    def margin(self) -> float:
        return self.dodge * self.num_markers / 2 + _PADDING

    def position(self, epsilon: float) -> float:
        if math.isinf(epsilon):
            return 1 + 2 * self.margin
        low, high = self.budgets[0], self.budgets[-1]
        return math.log(epsilon / low) / math.log(high / low) if high > low else 0.5


class _PaperFigure(Figure):
    """A figure that keeps its style when saved: matplotlib's default is Type 3 fonts at 100 dpi."""

    def savefig(self, *args: Any, **kwargs: Any) -> None:
        with mpl.rc_context(_PAPER_STYLE):  # type: ignore[arg-type]  # the stubs want literal keys
            super().savefig(*args, **kwargs)


def figure_size(curves: PrivacyCurves) -> tuple[float, float]:
    """Return the width and height in inches of the panels and their legend."""
    rows, columns = _grid(curves)
    legend_rows = math.ceil((len(_styles(curves)) + 1) / (2 * columns)) + 1  # and its title
    return columns * _PANEL_SIZE[0], rows * _PANEL_SIZE[1] + legend_rows * _LEGEND_ROW_HEIGHT


def make_figure(curves: PrivacyCurves) -> Figure:
    """Draw the curves in the style of a paper."""
    with mpl.rc_context(_PAPER_STYLE):  # type: ignore[arg-type]  # the stubs want literal keys
        figure = _PaperFigure(figsize=figure_size(curves), layout="constrained")
        draw_curves(figure, curves)
    return figure


def write_figures(curves: PrivacyCurves, folder: Path) -> None:
    """Save the figure in each of :data:`FORMATS`, without a date that would change it."""
    figure = make_figure(curves)
    undated: dict[str, Any] = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}
    for kind in FORMATS:
        figure.savefig(folder / f"{FIGURE_NAME}.{kind}", metadata=undated.get(kind))


def draw_curves(figure: Figure, curves: PrivacyCurves) -> None:
    """Draw one panel per setting on an empty figure, with a common legend."""
    rows, columns = _grid(curves)
    panels = figure.subplots(rows, columns, sharey=True, squeeze=False)
    styles = _styles(curves)
    for ax, (setting, guarantee) in zip(panels.flat, curves.guarantees.items(), strict=False):
        _draw_panel(ax, curves.by_model(setting), styles, curves.metric)
        ax.set_xlabel(f"Privacy budget ε ({guarantee})")
        if len(curves.guarantees) > 1:
            ax.set_title(shorten(setting or "defaults", 2 * _MAX_LABEL_LENGTH), loc="left")
    for ax in panels.flat[len(curves.guarantees) :]:
        ax.remove()
    for ax in panels[:, 0]:
        ax.set_ylabel(f"Test {curves.metric.noun or curves.metric.title}")
    handles: list[Artist] = [
        Line2D([], [], label=_label(model, styles), **style) for model, style in styles.items()
    ]
    if any(point.kind == "method" and not point.has_teachers for point in curves.points):
        handles.append(
            Patch(
                label="No teachers trained" if PRIVATE_VOTES not in styles else "No votes", **_SHADE
            )
        )
    figure.legend(
        handles=handles,
        title=_describe_bars(curves),
        loc="outside lower center",
        ncols=2 * columns,
        handlelength=2.8,
    )


def _describe_bars(curves: PrivacyCurves) -> str:
    if len(curves.seeds) > 1:
        return f"Bars: standard deviations over {len(curves.seeds)} seeds"
    if any(point.half_width for point in curves.points):
        return "One seed. Bars: 95% intervals over test samples"
    return "One seed"


def _label(model: str, models: Iterable[str]) -> str:
    """Name a model as its paper does, with its variant only if another one is plotted too."""
    name, _, variant = model.partition("/")
    label = _LABELS.get(name, name)
    if variant and sum(other.partition("/")[0] == name for other in models) > 1:
        label = f"{label} ({variant})"
    if PRIVATE_VOTES in models and model not in (PRIVATE_VOTES, *_BASELINE_STYLES):
        label += ", teachers"
    return shorten(label, _MAX_LABEL_LENGTH)


def _grid(curves: PrivacyCurves) -> tuple[int, int]:
    count = len(curves.guarantees)
    return math.ceil(count / _MAX_COLUMNS), min(count, _MAX_COLUMNS)


def _styles(curves: PrivacyCurves) -> dict[str, dict[str, Any]]:
    """Return the line style of each model, which is the same in all panels."""
    methods = dict.fromkeys(point.model for point in curves.points if point.kind == "method")
    looks = zip(methods, cycle(_METHOD_COLORS), cycle(_METHOD_MARKERS))
    styles: dict[str, dict[str, Any]] = {
        model: {"color": color, "marker": marker, "ls": "-"} for model, color, marker in looks
    }
    models = {point.model for point in curves.points}
    styles |= {model: style for model, style in _BASELINE_STYLES.items() if model in models}
    return {model: {"lw": 1.1, "ms": 3.6, "mew": 0.9} | style for model, style in styles.items()}


def _draw_panel(
    ax: Axes,
    curves: Mapping[str, Sequence[CurvePoint]],
    styles: Mapping[str, dict[str, Any]],
    metric: Metric,
) -> None:
    points = [point for curve in curves.values() for point in curve]
    ticks = sorted({point.epsilon for point in points if point.model != CENTRALIZED_BASELINE})
    shared = {point.epsilon for point in curves.get(STATISTICS_ALONE, ())}
    # A method without teachers is the statistics alone, whose marker stands for all of them.
    merged = [
        p for p in points if p.kind == "method" and not p.has_teachers and p.epsilon in shared
    ]
    marked = [p for p in points if p not in merged and p.model != CENTRALIZED_BASELINE]
    # Scores improve with epsilon, so moving a better one to the right would fake a crossing.
    marked.sort(key=_mean, reverse=bool(metric.higher_is_better))
    clusters = {tick: [p.model for p in marked if p.epsilon == tick] for tick in ticks}
    axis = _EpsilonAxis(list(filter(math.isfinite, ticks)), max(map(len, clusters.values())))
    for model, curve in curves.items():
        style = styles[model]
        if model == CENTRALIZED_BASELINE:
            ax.axhline(_mean(curve[0]), **style)
            continue
        xs = [_position(axis, point, clusters[point.epsilon]) for point in curve]
        _draw_curve(ax, curve, xs, style, merged)
    ax.set_xticks(list(map(axis.position, ticks)), list(map(format_epsilon, ticks)))
    ax.set_xlim(-axis.margin, 1 + axis.margin)
    ax.margins(y=0.07)
    if math.isinf(ticks[-1]):
        ax.axvline(1 + axis.margin, color=MUTED_COLOR, lw=0.5, zorder=0)
        ax.set_xlim(right=1 + 3 * axis.margin)
    if merged:
        _mark_statistics_only(ax, axis, {point.epsilon for point in merged})
    ax.grid(axis="y", color=GRID_COLOR, lw=0.5)
    ax.set_axisbelow(True)


def _position(axis: _EpsilonAxis, point: CurvePoint, cluster: Sequence[str]) -> float:
    """Center the models in ``cluster`` on their epsilon. Any other joins the statistics alone."""
    rank = cluster.index(point.model if point.model in cluster else STATISTICS_ALONE)
    return axis.position(point.epsilon) + axis.dodge * (rank - (len(cluster) - 1) / 2)


def _draw_curve(
    ax: Axes,
    curve: Sequence[CurvePoint],
    xs: Sequence[float],
    style: dict[str, Any],
    merged: Sequence[CurvePoint],
) -> None:
    """Connect the points with a budget, and mark those that are not ``merged``."""
    line = style | {"marker": "none"}
    for index in range(1, len(curve)):
        start, end = curve[index - 1 : index + 1]
        if math.isfinite(end.epsilon) and not (start in merged and end in merged):
            ax.plot(xs[index - 1 : index + 1], [_mean(start), _mean(end)], **line)
    for x, point in zip(xs, curve, strict=True):
        if point not in merged:
            marker = style | {"ls": "none", "elinewidth": 0.7, "capsize": 1.5, "zorder": 3}
            ax.errorbar(x, _mean(point), point.error_bar, **marker)


def _mark_statistics_only(ax: Axes, axis: _EpsilonAxis, budgets: set[float]) -> None:
    """Shade the budgets at which no teacher was trained, up to halfway to their neighbors."""
    positions = np.array([axis.position(epsilon) for epsilon in axis.budgets])
    edges = [-axis.margin, *(positions[1:] + positions[:-1]) / 2, 1 + axis.margin]
    for index, epsilon in enumerate(axis.budgets):
        if epsilon in budgets:
            ax.axvspan(edges[index], edges[index + 1], zorder=0, **_SHADE)


def _mean(point: CurvePoint) -> float:
    assert point.stats.interval is not None, "points without a score are left out"
    return point.stats.interval.mean
