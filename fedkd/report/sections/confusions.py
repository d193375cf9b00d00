"""Which label is taken for which, and what that costs: matrices, or the worst of many pairs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.report.charts.html import Matrix, MatrixCell
from fedkd.report.formatting import format_number, shorten
from fedkd.report.results import LabelGeometry, Predictions

MAX_MATRIX_CLASSES, MAX_PAIRS, MAX_METHODS = 12, 20, 6
_DEEPEST = 62  # percent of the color, so that a number on it can be read


@dataclass(frozen=True)
class ConfusionSection:
    """The section on confusions: ``matrices`` of a few labels, or ``pairs`` below ``header``."""

    note: str
    matrices: tuple[Matrix, ...] = ()
    header: tuple[str, ...] = ()
    pairs: tuple[tuple[str, ...], ...] = ()


def build_confusion_section(
    predictions: Mapping[str, Predictions], labels: LabelGeometry | None
) -> ConfusionSection:
    """Return what is taken for what by each row; sharpness controls predict as cross-entropy."""
    shown = {
        name: rows for name, rows in predictions.items() if not name.startswith(CONTROL_PREFIX)
    }
    if not shown or labels is None:
        missing = "labels.json" if shown else "usable predictions.npz"
        return ConfusionSection(f"Confusions are left out: no seed folder has {missing}.")
    counts = {name: _counts(rows, len(labels.names)) for name, rows in shown.items()}
    if len(labels.names) > MAX_MATRIX_CLASSES:
        return _worst_pairs(dict(list(counts.items())[:MAX_METHODS]), labels)
    shares = {name: _shares(count) for name, count in counts.items()}
    costs = [share * labels.cost.T for share in shares.values()]
    top = max(float(np.nanmax(cost, initial=0.0)) for cost in costs) or 1.0
    return ConfusionSection(
        "Truth down, prediction across; a number is the share of that truth’s rows, in percent. "
        "The color is the share times the ground cost: the deepest cells cost most, which need "
        "not be the most frequent. All panels share one scale. Sharpness controls predict as "
        "cross-entropy does and are left out.",
        tuple(_matrix(name, share, labels, top) for name, share in shares.items()),
    )


def _counts(predictions: Predictions, num_classes: int) -> Float64Array:
    """Return (truth, prediction): the number of rows."""
    pairs = predictions.y_true * num_classes + predictions.probs.argmax(axis=1)
    counts = np.bincount(pairs, minlength=num_classes * num_classes)
    return counts.reshape(num_classes, num_classes).astype(np.float64)


def _shares(counts: Float64Array) -> Float64Array:
    """Return (truth, prediction): the share of each true label's rows, NaN for a label without."""
    with np.errstate(invalid="ignore"):
        shares: Float64Array = counts / counts.sum(axis=1, keepdims=True)
    return shares


def _matrix(name: str, shares: Float64Array, labels: LabelGeometry, top: float) -> Matrix:
    names = tuple(shorten(label, 16) for label in labels.names)

    def cell(truth: int, prediction: int) -> MatrixCell:
        share, cost = shares[truth, prediction], labels.cost[prediction, truth]
        if np.isnan(share):
            return MatrixCell("", 0, f"no row is {labels.names[truth]}")
        told = (
            f"{100 * share:.1f} % of {labels.names[truth]} "
            f"{'recognized' if truth == prediction else f'taken for {labels.names[prediction]}'}"
        )
        told += f", cost {format_number(cost, 2)}" if truth != prediction else ""
        return MatrixCell(f"{100 * share:.0f}", round(_DEEPEST * share * cost / top), told)

    every = range(len(names))
    rows = tuple((names[truth], tuple(cell(truth, p) for p in every)) for truth in every)
    return Matrix(name, names, rows)


def _worst_pairs(counts: Mapping[str, Float64Array], labels: LabelGeometry) -> ConfusionSection:
    """Return the pairs of labels whose confusions cost most, all shown rows together."""
    total = sum(count / count.sum() for count in counts.values()) * labels.cost.T
    worst = np.argsort(-np.asarray(total).ravel(), kind="stable")[:MAX_PAIRS]
    places = [divmod(int(pair), len(labels.names)) for pair in worst if total.flat[pair] > 0]
    shares = [_shares(count) for count in counts.values()]
    pairs = tuple(
        (
            labels.names[truth],
            labels.names[taken],
            format_number(labels.cost[taken, truth], 2),
            *(f"{100 * share[truth, taken]:.0f} %" for share in shares),
        )
        for truth, taken in places
    )
    return ConfusionSection(
        f"The {len(pairs)} pairs of labels whose confusions cost most, of "
        f"{len(labels.names) * (len(labels.names) - 1):,}. A percentage is the share of the true "
        "label’s rows that a method takes for the other; the cost is the ground cost between both.",
        header=("Truth", "Taken for", "Cost", *counts),
        pairs=pairs,
    )
