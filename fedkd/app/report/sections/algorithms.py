"""Report section that compares algorithms: their table, and their accuracy after each round."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle
from statistics import fmean
from typing import TYPE_CHECKING, Any

from fedkd.app.report.algorithm_table import COLUMN_NOTES, HEADER, TableRow, build_table
from fedkd.app.report.charts.svg import BLUE, GREY, ORANGE, draw_svg
from fedkd.app.report.history import SCORES, load_history
from fedkd.app.report.layout import SvgFigure
from fedkd.app.report.parts import render_template
from fedkd.app.report.summary import LOCAL_BASELINE
from fedkd.callbacks import RoundMetrics
from fedkd.results.formatting import format_model
from fedkd.results.seed_result import SeedResult

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_COLORS = (BLUE, ORANGE, "#2a9d6f", "#cc5599", "#8a6fd1", "#3fb0cf", "#a0793d", "#d04040")
_MARKERS = "os^Dv"  # Their number is coprime to that of the colors, which gives 40 styles.
_MAX_MARKERS = 12
_PANEL_SIZE = 2.6  # inches
_CAPTION = (
    "Exact test accuracy after each round, averaged over the seeds that reached it. Validation can "
    "discard a student’s last rounds, so the table’s final student may differ from its curve."
)


@dataclass(frozen=True)
class Comparison:
    """The table of one configuration, and the rounds of all its rows and seeds."""

    rows: Sequence[TableRow]
    history: Sequence[RoundMetrics]

    @classmethod
    def of(cls, results: Sequence[SeedResult]) -> Comparison:
        """Read both from the completed seeds."""
        return cls(build_table(results), load_history(result.folder for result in results))

    def curve(self, name: str, score: str) -> dict[int, float]:
        """Return one of a row's ``SCORES`` by round, averaged over the seeds that have it."""
        seeds: dict[int, list[float]] = {}
        for metrics in self.history:
            value = getattr(metrics, score)
            if metrics.name == name and value is not None:
                seeds.setdefault(metrics.round, []).append(value)
        return {index: fmean(seeds[index]) for index in sorted(seeds)}


def algorithms_section(results: Sequence[SeedResult]) -> str:
    """Render the table and the curves of one configuration."""
    comparison = Comparison.of(results)
    return render_template(
        "sections/algorithms.html",
        header=list(HEADER),
        rows=[row.cells() for row in comparison.rows],
        text_columns=1,
        notes=COLUMN_NOTES,
        curves=curves_svg({"": comparison}),
    )


def curves_svg(comparisons: Mapping[str, Comparison]) -> SvgFigure | None:
    """Render :func:`draw_curves` for a report, or return None if no round has test scores."""
    if not _plotted_scores(comparisons):
        return None
    draw = partial(draw_curves, comparisons)
    title = "Test accuracy after each round"
    return SvgFigure(_CAPTION, draw_svg("history", title, figure_size(comparisons), draw))


def figure_size(comparisons: Mapping[str, Comparison]) -> tuple[float, float]:
    """Return the width and height of the curves in inches, with room for the legend."""
    num_columns = max(2, len(_plotted_scores(comparisons)))
    return _PANEL_SIZE * num_columns, _PANEL_SIZE * len(comparisons) + 0.5


def draw_curves(comparisons: Mapping[str, Comparison], figure: Figure) -> None:
    """Draw a row of panels for each titled comparison, with a panel for each of the scores."""
    scores = _plotted_scores(comparisons) or list(SCORES)
    names = dict.fromkeys(m.name for c in comparisons.values() for m in c.history)
    styles = {
        name: {"color": color, "marker": marker}
        for name, color, marker in zip(names, cycle(_COLORS), cycle(_MARKERS))
    }
    grid = figure.subplots(len(comparisons), len(scores), sharey="row", squeeze=False)
    for panels, (title, comparison) in zip(grid, comparisons.items(), strict=True):
        panels[0].set_ylabel("\n".join(filter(None, [*title.split(", "), "accuracy"])))
        for panel, score in zip(panels, scores, strict=True):
            _draw_panel(panel, comparison, score, styles)
    lines = {str(line.get_label()): line for panel in figure.axes for line in panel.lines}
    figure.legend(lines.values(), lines.keys(), loc="outside lower center", ncols=len(scores) + 1)


def _draw_panel(
    panel: Axes, comparison: Comparison, score: str, styles: Mapping[str, Mapping[str, Any]]
) -> None:
    for row in comparison.rows:
        points = comparison.curve(row.name, score)
        final = row.scores[score].interval
        label = format_model(row.name)
        if points:
            options = {"ms": 3.5, "markevery": 1 + len(points) // _MAX_MARKERS, **styles[row.name]}
            panel.plot(list(points), list(points.values()), label=label, **options)
        elif final and row.name == LOCAL_BASELINE:
            panel.axhline(final.mean, color=GREY, linestyle="--", label=label)
    panel.set(title=SCORES[score].title, xlabel="round")
    panel.locator_params(axis="x", nbins=5, integer=True, min_n_ticks=1)
    panel.grid(axis="y")


def _plotted_scores(comparisons: Mapping[str, Comparison]) -> list[str]:
    rounds = [metrics for comparison in comparisons.values() for metrics in comparison.history]
    return [score for score in SCORES if any(getattr(m, score) is not None for m in rounds)]
