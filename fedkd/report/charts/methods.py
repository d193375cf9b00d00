"""What the methods reach as charts: the comparison, and how far probabilities can be believed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from fedkd.metrics.calibration import calibration_curve
from fedkd.report.charts.html import (
    Curve,
    Dot,
    LegendEntry,
    Mark,
    StripChart,
    StripRow,
    interval_marks,
)
from fedkd.report.results import LabelGeometry, Predictions, SeedResult, load_predictions
from fedkd.report.summary import MAX_TEACHERS, METRIC_SPECS, Summary, SummaryRow

MAX_PANELS = 12
_REFERENCE = "teachers-mean"
_COMPARED = ("accuracy", "semantic_distance", "w1", "nll")


def compare_methods(summary: Summary) -> StripChart:
    """Return each row's mean, 95 % interval and seeds for accuracy, Semantic Distance, W1, NLL."""
    rows = (*summary.methods_in_order, *summary.select_baselines(MAX_TEACHERS))
    measures = [m for m in _COMPARED if any(row.metrics[m].interval for row in rows)]
    baseline = summary.row(summary.baseline)
    many = len(summary.seeds) > 1
    spread = (
        "Bars are 95 % intervals over seeds, pale dots single seeds"
        if many
        else "One seed, so there are no intervals"
    )
    legend = [LegendEntry("blue", "method"), LegendEntry("grey", "baseline")]
    if any(row.is_control for row in rows):
        legend.insert(1, LegendEntry("orange hollow", "sharpness control, no method"))
    return StripChart(
        columns=tuple(METRIC_SPECS[m].heading for m in measures),
        rows=tuple(
            StripRow(row.name, tuple(_marks(row, summary, measure) for measure in measures))
            for row in rows
        ),
        reference_lines=tuple(baseline.mean(m) if baseline else None for m in measures),
        legend=tuple(legend),
        caption=f"{spread}. The dotted line is {summary.baseline}; arrows point to the better end.",
    )


def _marks(row: SummaryRow, summary: Summary, metric: str) -> tuple[Mark, ...]:
    look = "orange hollow" if row.is_control else "blue" if row in summary.methods else "grey"
    return interval_marks(row.metrics[metric], look)


def predictions_to_plot(
    results: Sequence[SeedResult], summary: Summary, labels: LabelGeometry | None
) -> dict[str, Predictions]:
    """Return the predictions that have a panel: the teachers' mean and the first methods."""
    names = [row.name for row in summary.methods_in_order][: MAX_PANELS - 1]
    predictions = {name: load_predictions(results, name) for name in (_REFERENCE, *names)}
    return {
        name: rows
        for name, rows in predictions.items()
        if rows is not None and (labels is None or rows.probs.shape[1] == len(labels.names))
    }


def reliability_curves(predictions: Mapping[str, Predictions]) -> list[Curve]:
    """Return top-label confidence against accuracy, one panel a row, over the share of rows."""
    return [_reliability_curve(name, rows) for name, rows in predictions.items()]


def reliability_caption(panels: int, methods: int) -> str:
    """Say what the panels show, of which there may be fewer than methods."""
    if not panels:
        return "Reliability is left out: no seed folder has usable predictions.npz."
    cut = f" The first {MAX_PANELS - 1} of {methods} methods." if methods >= MAX_PANELS else ""
    return (
        "How often the most probable label is right (up) when it is given this probability "
        "(across), all clients and seeds pooled. On the dotted line a probability means what it "
        "says; below it the student is too sure, above it not sure enough, and `fedkd calibrate` "
        "mends both. Grey bars are the share of rows, and dots grow "
        f"with it.{cut}"
    )


def _reliability_curve(name: str, predictions: Predictions) -> Curve:
    bins = calibration_curve(predictions.probs, predictions.y_true)
    width = float(bins.edges[1] - bins.edges[0])
    share = bins.counts / bins.counts.sum()
    dots = [
        Dot(
            float(said),
            float(right),
            1.6 + 4.5 * float(part) ** 0.5,
            f"said {said:.2f}, right {right:.2f}: {100 * part:.0f} % of rows",
        )
        for said, right, part in zip(bins.confidence, bins.accuracy, share, strict=True)
        if part
    ]
    bars = [(float(e), width, float(p)) for e, p in zip(bins.edges[:-1], share, strict=True) if p]
    return Curve(name, tuple(dots), tuple(bars))
