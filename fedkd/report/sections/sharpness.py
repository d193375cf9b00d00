"""How much of a method's gain is meaning and how much is only confidence."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from fedkd.metrics.intervals import PairedDifference
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.report.metrics import compare_rows
from fedkd.report.summary import Summary, SummaryRow


@dataclass(frozen=True)
class SharpnessControl:
    """A method beside the cross-entropy student sharpened to the method's own mean entropy.

    ``gain_over_control`` is method minus control, seed by seed: what sharpness does not explain. ``recovered``
    is (baseline - control) / (baseline - method) of the means, the share of the method's gain that
    sharpening alone brings; a measure is absent where the method has no gain that the seeds
    tell from zero.
    """

    row: SummaryRow
    control: SummaryRow
    baseline: SummaryRow
    gain_over_control: Mapping[str, PairedDifference]
    recovered: Mapping[str, float]


def find_sharpness_controls(summary: Summary) -> tuple[SharpnessControl, ...]:
    """Return every method of the summary that has a sharpness control."""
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
    shares = {}
    for measure in ("semantic_distance", "w1"):
        gain, sharpened = row.paired.get(measure), control.paired.get(measure)
        if gain is None or sharpened is None or gain.interval.mean >= 0:
            continue
        if gain.excludes_zero or num_seeds == 1:
            shares[measure] = sharpened.interval.mean / gain.interval.mean
    return shares
