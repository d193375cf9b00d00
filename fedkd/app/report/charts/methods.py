"""The method comparison chart and reliability diagrams."""

from __future__ import annotations

from collections.abc import Sequence

from fedkd.app.report.charts.html import LegendEntry, Mark, StripChart, StripRow, interval_marks
from fedkd.app.report.summary import MAX_TEACHERS, Summary, SummaryRow
from fedkd.results.seed_result import PooledPredictions, SeedResult, load_predictions
from fedkd.transport.ground_cost import LabelSpace

MAX_PANELS = 12
_ENSEMBLE = "teachers-mean"
_PLOTTED_METRICS = (
    "mae",
    "npmi",
    "perplexity",
    "accuracy",
    "semantic_distance",
    "nll",
    "agreement",
    "kl",
)


def compare_methods(summary: Summary) -> StripChart:
    """Chart the main metrics of each model, with standard deviations and per-seed values."""
    rows = (*summary.methods_in_order, *summary.select_baselines(MAX_TEACHERS))
    known = [m for m in _PLOTTED_METRICS if m in summary.titles]
    metrics = [m for m in known if any(row.metrics[m].interval for row in rows)]
    baseline = summary.row(summary.baseline)
    reference = summary.display_name(summary.baseline)
    spread = "A single seed gives no standard deviations"
    if len(summary.seeds) > 1:
        spread = "Bars are standard deviations over seeds; faint dots are individual seeds"
    legend = [LegendEntry("blue", "method"), LegendEntry("grey", "baseline")]
    if any(row.is_control for row in rows):
        legend.insert(1, LegendEntry("orange hollow", "entropy-matched control"))
    return StripChart(
        columns=tuple(summary.titles[m].heading for m in metrics),
        rows=tuple(
            StripRow(row.display_name, tuple(_marks(row, summary, metric) for metric in metrics))
            for row in rows
        ),
        reference_lines=tuple(baseline.mean(m) if baseline else None for m in metrics),
        legend=tuple(legend),
        caption=f"{spread}. The dashed line is {reference}. ↑ means higher is better.",
    )


def _marks(row: SummaryRow, summary: Summary, metric: str) -> tuple[Mark, ...]:
    if row.is_control:
        style = "orange hollow"
    elif row in summary.methods:
        style = "blue"
    else:
        style = "grey"
    return interval_marks(row.metrics[metric], style)


def predictions_to_plot(
    results: Sequence[SeedResult], summary: Summary, labels: LabelSpace | None
) -> dict[str, PooledPredictions]:
    """Load the test predictions of the teacher ensemble and the first methods, by display name."""
    names = [row.name for row in summary.methods_in_order][: MAX_PANELS - 1]
    predictions = {name: load_predictions(results, name) for name in (_ENSEMBLE, *names)}
    return {
        summary.display_name(name): pooled
        for name, pooled in predictions.items()
        if pooled is not None and (labels is None or pooled.probs.shape[1] == len(labels.names))
    }
