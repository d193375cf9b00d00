"""The method comparison chart and reliability diagrams."""

from __future__ import annotations

from collections.abc import Sequence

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
from fedkd.report.summary import MAX_TEACHERS, Summary, SummaryRow

MAX_PANELS = 12
_ENSEMBLE = "teachers-mean"
_PLOTTED_METRICS = ("accuracy", "semantic_distance", "w1", "nll", "agreement", "kl")


def compare_methods(summary: Summary) -> StripChart:
    """Chart the main metrics of each model, with confidence intervals and per-seed values."""
    rows = (*summary.methods_in_order, *summary.select_baselines(MAX_TEACHERS))
    known = [m for m in _PLOTTED_METRICS if m in summary.titles]
    metrics = [m for m in known if any(row.metrics[m].interval for row in rows)]
    baseline = summary.row(summary.baseline)
    spread = "A single seed gives no confidence intervals"
    if len(summary.seeds) > 1:
        spread = "Bars are 95 % confidence intervals over seeds; faint dots are individual seeds"
    legend = [LegendEntry("blue", "method"), LegendEntry("grey", "baseline")]
    if any(row.is_control for row in rows):
        legend.insert(1, LegendEntry("orange hollow", "entropy-matched control"))
    return StripChart(
        columns=tuple(summary.titles[m].heading for m in metrics),
        rows=tuple(
            StripRow(row.name, tuple(_marks(row, summary, metric) for metric in metrics))
            for row in rows
        ),
        reference_lines=tuple(baseline.mean(m) if baseline else None for m in metrics),
        legend=tuple(legend),
        caption=f"{spread}. The dashed line is {summary.baseline}. ↑ means higher is better.",
    )


def _marks(row: SummaryRow, summary: Summary, metric: str) -> tuple[Mark, ...]:
    style = "orange hollow" if row.is_control else "blue" if row in summary.methods else "grey"
    return interval_marks(row.metrics[metric], style)


def predictions_to_plot(
    results: Sequence[SeedResult], summary: Summary, labels: LabelGeometry | None
) -> dict[str, Predictions]:
    """Load the test predictions of the teacher ensemble and of the first few methods."""
    names = [row.name for row in summary.methods_in_order][: MAX_PANELS - 1]
    predictions = {name: load_predictions(results, name) for name in (_ENSEMBLE, *names)}
    return {
        name: pooled
        for name, pooled in predictions.items()
        if pooled is not None and (labels is None or pooled.probs.shape[1] == len(labels.names))
    }


def reliability_caption(panels: int, methods: int) -> str:
    """Return the caption of the reliability diagrams, given the numbers of panels and methods."""
    if not panels:
        return "Reliability diagrams are not shown because predictions.npz is missing or invalid."
    limit = f" Showing {MAX_PANELS - 1} of {methods} methods." if methods >= MAX_PANELS else ""
    return (
        "Reliability diagrams: accuracy (y) against confidence (x), pooled over clients and seeds. "
        "A model is overconfident below the diagonal and underconfident above it; `fedkd calibrate`"
        f" corrects both. Gray bars and dot sizes show the fraction of samples per bin.{limit}"
    )


def reliability_curve(name: str, predictions: Predictions) -> Curve:
    """Build the top-label reliability diagram of one model."""
    bins = calibration_curve(predictions.probs, predictions.y_true)
    width = float(bins.edges[1] - bins.edges[0])
    hist = bins.counts / bins.counts.sum()
    dots = [
        Dot(
            float(confidence),
            float(accuracy),
            1.6 + 4.5 * float(mass) ** 0.5,
            f"confidence {confidence:.2f}, accuracy {accuracy:.2f}: {100 * mass:.0f} % of samples",
        )
        for confidence, accuracy, mass in zip(bins.confidence, bins.accuracy, hist, strict=True)
        if mass
    ]
    bars = [(float(e), width, float(p)) for e, p in zip(bins.edges[:-1], hist, strict=True) if p]
    return Curve(name, tuple(dots), tuple(bars))
