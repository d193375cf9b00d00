"""The figure of a sweep, over epsilon or any other key, for a paper and for the sweep's report."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path
from textwrap import fill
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
from fedkd.app.report.summary import CENTRALIZED_BASELINE, LOCAL_BASELINE
from fedkd.app.sweep.curves import (
    PRIVATE_VOTES,
    STATISTICS_ALONE,
    CurvePoint,
    Curves,
    PrivacyCurves,
)
from fedkd.data.server_config import GENERATOR_BASELINE, SERVER_MODEL
from fedkd.results.formatting import format_model, shorten

FORMATS = ("png", "pdf", "svg")
_PANEL_SIZE = (3.5, 2.6)  # inches: one column of a two-column paper
_MAX_COLUMNS = 2
_LEGEND_ROW_HEIGHT = 0.18
_MAX_LABEL_LENGTH = 26  # of a legend entry, if two stand below one panel
_AXIS_LENGTH = 44  # in characters of tick labels
_MIN_WRAP_WIDTH = 11  # characters. With less room, long tick labels are slanted instead.
_DODGE = 0.04  # of the axis, between the markers at one value: a little more than their width
_CURVE_DODGE = 0.015  # the same in a grid, where parting the error bars is enough to follow a line
_MAX_CLUSTER = 0.6  # of the distance between two values, so that markers stay with their own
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
_HOLLOW: dict[str, Any] = {"ls": "--", "mfc": BACKGROUND_COLOR}
_BASELINE_STYLES: dict[str, dict[str, Any]] = {
    STATISTICS_ALONE: {"color": TEXT_COLOR, "marker": "o", **_HOLLOW},
    GENERATOR_BASELINE: {"color": TEXT_COLOR, "marker": "o", **_HOLLOW},
    SERVER_MODEL: {"color": TEXT_COLOR, "marker": "s", **_HOLLOW},
    LOCAL_BASELINE: {"color": MUTED_COLOR, "marker": "v", **_HOLLOW},
    DP_FEDAVG: {"color": _VERMILION, "marker": "^", "ls": "-."},
    "fedavg": {"color": _VERMILION, "marker": "^", **_HOLLOW},
    "fedprox": {"color": _VERMILION, "marker": "D", **_HOLLOW},
    CENTRALIZED_BASELINE: {"color": MUTED_COLOR, "marker": "*", "ls": ":"},
}
_LABELS = {
    **{name: format_model(name).capitalize() for name in _BASELINE_STYLES},
    PRIVATE_VOTES: "Private votes",
    **{DP_FEDAVG: "DP-FedAvg", "fedavg": "FedAvg", "fedprox": "FedProx"},
    **{"knot": "KNOT", "kd": "KD", "lelp": "LELP"},
    **{"fedmd": "FedMD", "ds-fl": "DS-FL", "cross-entropy": "Cross-entropy"},
}


@dataclass(frozen=True)
class _Axis:
    """Places the finite ``values`` from 0 to 1, and infinity to the right of them.

    ``num_markers`` is the most markers that stand side by side at one value.
    """

    values: Sequence[float]
    num_markers: int
    is_logarithmic: bool
    max_dodge: float

    @property
    def dodge(self) -> float:
        gaps = np.diff(list(map(self.position, self.values)))
        return min(self.max_dodge, _MAX_CLUSTER * float(gaps.min(initial=1)) / self.num_markers)

    @property
    def margin(self) -> float:
        return self.dodge * self.num_markers / 2 + _PADDING

    def position(self, x: float) -> float:
        if math.isinf(x):
            return 1 + 2 * self.margin
        scale = math.log if self.is_logarithmic else float
        low, high = scale(self.values[0]), scale(self.values[-1])
        return (scale(x) - low) / (high - low) if high > low else 0.5


class _PaperFigure(Figure):
    """A figure that keeps its style when saved: matplotlib's default is Type 3 fonts at 100 dpi."""

    def savefig(self, *args: Any, **kwargs: Any) -> None:
        with mpl.rc_context(_PAPER_STYLE):  # type: ignore[arg-type]  # the stubs want literal keys
            super().savefig(*args, **kwargs)


def figure_size(curves: Curves) -> tuple[float, float]:
    """Return the width and height in inches of the panels and their legend."""
    rows, columns = _grid(curves)
    legend_rows = math.ceil((len(_styles(curves)) + 1) / _legend_columns(curves)) + 1  # and title
    return columns * _PANEL_SIZE[0], rows * _PANEL_SIZE[1] + legend_rows * _LEGEND_ROW_HEIGHT


def make_figure(curves: Curves) -> Figure:
    """Draw the curves in the style of a paper."""
    with mpl.rc_context(_PAPER_STYLE):  # type: ignore[arg-type]  # the stubs want literal keys
        figure = _PaperFigure(figsize=figure_size(curves), layout="constrained")
        draw_curves(figure, curves)
    return figure


def write_figures(curves: Curves, folder: Path) -> None:
    """Save the figure in each of :data:`FORMATS`, without a date that would change it."""
    figure = make_figure(curves)
    undated: dict[str, Any] = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}
    for kind in FORMATS:
        figure.savefig(folder / f"{curves.file_name}.{kind}", metadata=undated.get(kind))


def draw_curves(figure: Figure, curves: Curves) -> None:
    """Draw one panel per setting on an empty figure, with a common legend."""
    rows, columns = _grid(curves)
    panels = figure.subplots(rows, columns, sharey=True, squeeze=False)
    styles = _styles(curves)
    for ax, (setting, title) in zip(panels.flat, curves.panels.items(), strict=False):
        _draw_panel(ax, curves, setting, styles)
        ax.set_xlabel(title)
        if len(curves.panels) > 1:
            ax.set_title(fill(setting or "defaults", _AXIS_LENGTH, max_lines=3), loc="left")
    for ax in panels.flat[len(curves.panels) :]:
        ax.remove()
    metric = curves.metric
    noun = metric.noun if 0 < len(metric.noun) <= _MAX_LABEL_LENGTH else metric.title
    for ax in panels[:, 0]:
        ax.set_ylabel(f"Test {noun}\n{metric.direction}".strip())
    handles: list[Artist] = [
        Line2D([], [], label=label, **styles[model]) for model, label in _labels(curves).items()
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
        ncols=_legend_columns(curves),
        handlelength=2.8,
    )


def _describe_bars(curves: Curves) -> str:
    if len(curves.seeds) > 1:
        return f"Bars: standard deviations over {len(curves.seeds)} seeds"
    if any(point.half_width for point in curves.points):
        return "One seed. Bars: 95% intervals over test samples"
    return "One seed"


def _labels(curves: Curves) -> dict[str, str]:
    """Name each model as its paper does, with its variant only if another one is plotted too."""
    models = _styles(curves)
    has_dp = {point.model for point in curves.points if point.kind != "reference"}
    has_votes = isinstance(curves, PrivacyCurves) and PRIVATE_VOTES in models
    labels = {}
    for model in models:
        name, _, variant = model.partition("/")
        label = _LABELS.get(name, name)
        is_ambiguous = sum(other.partition("/")[0] == name for other in models) > 1
        if variant and (is_ambiguous or name not in _LABELS):
            label = f"{label} ({variant})"
        if has_votes and model not in (PRIVATE_VOTES, *_BASELINE_STYLES):
            label += ", teachers"
        if model not in has_dp:
            label += " (no DP)"
        labels[model] = shorten(label, 2 * _MAX_LABEL_LENGTH)
    return labels


def _legend_columns(curves: Curves) -> int:
    is_long = max(map(len, _labels(curves).values())) > _MAX_LABEL_LENGTH
    return _grid(curves)[1] * (1 if is_long else 2)


def _grid(curves: Curves) -> tuple[int, int]:
    count = len(curves.panels)
    return math.ceil(count / _MAX_COLUMNS), min(count, _MAX_COLUMNS)


def _styles(curves: Curves) -> dict[str, dict[str, Any]]:
    """Return the line style of each model, which is the same in all panels."""
    models = dict.fromkeys(point.model for point in curves.points)
    methods = [model for model in models if model not in _BASELINE_STYLES]
    looks = zip(methods, cycle(_METHOD_COLORS), cycle(_METHOD_MARKERS))
    styles: dict[str, dict[str, Any]] = {
        model: {"color": color, "marker": marker, "ls": "-"} for model, color, marker in looks
    }
    styles |= {model: style for model, style in _BASELINE_STYLES.items() if model in models}
    budgeted = {point.model for point in curves.points if math.isfinite(point.x)}
    for model, style in styles.items():
        styles[model] = {"lw": 1.1, "ms": 3.6, "mew": 0.9} | style
        if model == CENTRALIZED_BASELINE and model not in budgeted:
            styles[model]["marker"] = "none"  # It is a line across the panel.
        elif not curves.is_ordered or (model not in budgeted and model in _BASELINE_STYLES):
            styles[model]["ls"] = "none"
    return styles


def _draw_panel(
    ax: Axes, curves: Curves, setting: str, styles: Mapping[str, dict[str, Any]]
) -> None:
    models = curves.by_model(setting)
    ticks = curves.ticks(setting)
    levels = [model for model in models if styles[model]["marker"] == "none"]
    points = [point for model, curve in models.items() if model not in levels for point in curve]
    shared = {point.x for point in models.get(STATISTICS_ALONE, ())}
    # A method without teachers is the statistics alone, whose marker stands for all of them.
    merged = [p for p in points if p.kind == "method" and not p.has_teachers and p.x in shared]
    marked = [point for point in points if point not in merged]
    dodge = _CURVE_DODGE if curves.is_ordered else _DODGE
    if isinstance(curves, PrivacyCurves):
        dodge = _DODGE
        # Scores improve with epsilon, so moving a better one to the right would fake a crossing.
        marked.sort(key=_mean, reverse=bool(curves.metric.higher_is_better))
    clusters = {tick: [p.model for p in marked if p.x == tick] for tick in ticks}
    values = list(filter(math.isfinite, ticks))
    axis = _Axis(values, max(map(len, clusters.values())), curves.is_logarithmic, dodge)
    for model, curve in models.items():
        if model in levels:
            ax.axhline(_mean(curve[0]), **styles[model])
            continue
        xs = [_position(axis, point, clusters[point.x]) for point in curve]
        _draw_curve(ax, curve, xs, styles[model], merged)
    _set_ticks(ax, list(map(axis.position, ticks)), list(ticks.values()), curves.is_ordered)
    # A category's label needs as much room at the ends of the axis as between its neighbors.
    margin = axis.margin if curves.is_ordered else 0.5 / max(1, len(ticks) - 1)
    ax.set_xlim(-margin, 1 + margin)
    ax.margins(y=0.07)
    if math.inf in ticks:
        ax.axvline(1 + axis.margin, color=MUTED_COLOR, lw=0.5, zorder=0)
        ax.set_xlim(right=1 + 3 * axis.margin)
    if merged:
        _mark_statistics_only(ax, axis, {point.x for point in merged})
    ax.grid(axis="y", color=GRID_COLOR, lw=0.5)
    ax.set_axisbelow(True)


def _set_ticks(ax: Axes, xs: Sequence[float], labels: Sequence[str], is_numeric: bool) -> None:
    """Label the values without overlap: skip some of many numbers, and wrap or slant names."""
    width = max(1, _AXIS_LENGTH // len(labels))
    longest = max(len(word) for label in labels for word in label.split() or [""])
    if is_numeric:
        step = math.ceil(longest / width)
        ax.set_xticks(xs[::step], labels[::step])
    elif width >= min(longest, _MIN_WRAP_WIDTH):
        ax.set_xticks(xs, [fill(label, width, max_lines=6) for label in labels])
    else:
        slanted = [shorten(label, _MAX_LABEL_LENGTH) for label in labels]
        ax.set_xticks(xs, slanted, rotation=30, ha="right", rotation_mode="anchor")


def _position(axis: _Axis, point: CurvePoint, cluster: Sequence[str]) -> float:
    """Center the models in ``cluster`` on their value. Any other joins the statistics alone."""
    rank = cluster.index(point.model if point.model in cluster else STATISTICS_ALONE)
    return axis.position(point.x) + axis.dodge * (rank - (len(cluster) - 1) / 2)


def _draw_curve(
    ax: Axes,
    curve: Sequence[CurvePoint],
    xs: Sequence[float],
    style: dict[str, Any],
    merged: Sequence[CurvePoint],
) -> None:
    """Connect the points at finite values, and mark those that are not ``merged``."""
    line: dict[str, Any] = style | {"marker": "none"}
    for index in range(1, len(curve)):
        start, end = curve[index - 1 : index + 1]
        if math.isfinite(end.x) and not (start in merged and end in merged):
            ax.plot(xs[index - 1 : index + 1], [_mean(start), _mean(end)], **line)
    for x, point in zip(xs, curve, strict=True):
        if point not in merged:
            marker: dict[str, Any] = style | {
                "ls": "none",
                "elinewidth": 0.7,
                "capsize": 1.5,
                "zorder": 3,
            }
            ax.errorbar(x, _mean(point), point.error_bar, **marker)


def _mark_statistics_only(ax: Axes, axis: _Axis, budgets: set[float]) -> None:
    """Shade the budgets at which no teacher was trained, up to halfway to their neighbors."""
    positions = np.array([axis.position(epsilon) for epsilon in axis.values])
    edges = [-axis.margin, *(positions[1:] + positions[:-1]) / 2, 1 + axis.margin]
    for index, epsilon in enumerate(axis.values):
        if epsilon in budgets:
            ax.axvspan(edges[index], edges[index + 1], zorder=0, **_SHADE)


def _mean(point: CurvePoint) -> float:
    assert point.stats.interval is not None, "points without a score are left out"
    return point.stats.interval.mean
