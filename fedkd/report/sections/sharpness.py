"""Separate a method's gain from the effect of merely making predictions more confident."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from fedkd.metrics.intervals import PairedDifference
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.report.metrics import compare_rows
from fedkd.report.summary import Summary, SummaryRow


@dataclass(frozen=True)
class SharpnessControl:
    """A student versus the cross-entropy student, temperature-scaled to the same mean entropy.

    Attributes:
        gain_over_control: Paired difference (method minus control) for each metric.
        recovered: Fraction of the gain explained by sharpening, (baseline - control) /
            (baseline - method). Metrics without a significant gain are omitted.
    """

    row: SummaryRow
    control: SummaryRow
    baseline: SummaryRow
    gain_over_control: Mapping[str, PairedDifference]
    recovered: Mapping[str, float]


def find_sharpness_controls(summary: Summary) -> tuple[SharpnessControl, ...]:
    """Pair each method with the baseline sharpened to the same prediction entropy, if any."""
    baseline = summary.row(summary.baseline)
    pairs = [
        (row, control)
        for control in summary.methods
        if control.is_control and (row := summary.row(control.name.removeprefix(CONTROL_PREFIX)))
    ]
    return tuple(
        SharpnessControl(
            row,
            control,
            baseline,
            gain_over_control=compare_rows(row.metrics, control.metrics),
            recovered=_recovered(row, control, len(summary.seeds)),
        )
        for row, control in pairs
        if baseline is not None
    )


def _recovered(row: SummaryRow, control: SummaryRow, num_seeds: int) -> dict[str, float]:
    fractions = {}
    for metric in ("semantic_distance", "w1"):
        gain, sharpened = row.paired.get(metric), control.paired.get(metric)
        if gain is None or sharpened is None or gain.interval.mean >= 0:
            continue
        if gain.excludes_zero or num_seeds == 1:
            fractions[metric] = sharpened.interval.mean / gain.interval.mean
    return fractions
