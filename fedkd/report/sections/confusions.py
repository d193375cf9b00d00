"""Report section with cost-weighted confusion matrices, or the costliest class pairs."""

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
_MAX_INTENSITY = 62  # In percent. Darker cells would make their text hard to read.


@dataclass(frozen=True)
class ConfusionSection:
    """Report data: confusion ``matrices`` or, with many classes, a table of confused ``pairs``."""

    note: str
    matrices: tuple[Matrix, ...] = ()
    header: tuple[str, ...] = ()
    pairs: tuple[tuple[str, ...], ...] = ()


def build_confusion_section(
    predictions: Mapping[str, Predictions], labels: LabelGeometry | None
) -> ConfusionSection:
    """Build the report's confusion matrices, skipping temperature-scaled copies of a baseline."""
    shown = {
        name: pooled for name, pooled in predictions.items() if not name.startswith(CONTROL_PREFIX)
    }
    if not shown or labels is None:
        missing = "labels.json" if shown else "predictions.npz"
        return ConfusionSection(f"Confusions are not shown: {missing} is missing or invalid.")
    counts = {name: _confusion_matrix(pooled, len(labels.names)) for name, pooled in shown.items()}
    if len(labels.names) > MAX_MATRIX_CLASSES:
        return _worst_pairs(dict(list(counts.items())[:MAX_METHODS]), labels)
    rates = {name: _normalize(count) for name, count in counts.items()}
    costs = [rate * labels.cost.T for rate in rates.values()]
    max_cost = max(float(np.nanmax(cost, initial=0.0)) for cost in costs) or 1.0
    return ConfusionSection(
        "Rows are true classes and columns are predicted classes; values are percentages of each "
        "row. Color shows the rate times the ground cost, on one scale for all panels, so it "
        "highlights the costliest errors rather than the most frequent. Entropy-matched controls "
        "are omitted because they predict the same classes as cross-entropy.",
        tuple(_matrix(name, rate, labels, max_cost) for name, rate in rates.items()),
    )


def _confusion_matrix(predictions: Predictions, num_classes: int) -> Float64Array:
    """Return the confusion matrix, indexed by (true class, predicted class)."""
    pairs = predictions.y_true * num_classes + predictions.probs.argmax(axis=1)
    counts = np.bincount(pairs, minlength=num_classes * num_classes)
    return counts.reshape(num_classes, num_classes).astype(np.float64)


def _normalize(counts: Float64Array) -> Float64Array:
    """Normalize each row of a confusion matrix. Classes without samples become NaN."""
    with np.errstate(invalid="ignore"):
        rates: Float64Array = counts / counts.sum(axis=1, keepdims=True)
    return rates


def _matrix(name: str, rates: Float64Array, labels: LabelGeometry, max_cost: float) -> Matrix:
    names = tuple(shorten(label, 16) for label in labels.names)

    def cell(true: int, prediction: int) -> MatrixCell:
        rate, cost = rates[true, prediction], labels.cost[prediction, true]
        if np.isnan(rate):
            return MatrixCell("", 0, f"no test samples of {labels.names[true]}")
        outcome = "classified correctly"
        if true != prediction:
            outcome = f"predicted as {labels.names[prediction]}, cost {format_number(cost, 2)}"
        tooltip = f"{100 * rate:.1f} % of {labels.names[true]} {outcome}"
        return MatrixCell(
            f"{100 * rate:.0f}", round(_MAX_INTENSITY * rate * cost / max_cost), tooltip
        )

    classes = range(len(names))
    rows = tuple((names[true], tuple(cell(true, p) for p in classes)) for true in classes)
    return Matrix(name, names, rows)


def _worst_pairs(counts: Mapping[str, Float64Array], labels: LabelGeometry) -> ConfusionSection:
    """Tabulate the class pairs with the highest confusion cost, summed over models."""
    total = sum(count / count.sum() for count in counts.values()) * labels.cost.T
    worst = np.argsort(-np.asarray(total).ravel(), kind="stable")[:MAX_PAIRS]
    indices = [divmod(int(pair), len(labels.names)) for pair in worst if total.flat[pair] > 0]
    rates = [_normalize(count) for count in counts.values()]
    pairs = tuple(
        (
            labels.names[true],
            labels.names[predicted],
            format_number(labels.cost[predicted, true], 2),
            *(f"{100 * rate[true, predicted]:.0f} %" for rate in rates),
        )
        for true, predicted in indices
    )
    return ConfusionSection(
        f"The {len(pairs)} costliest confusions among "
        f"{len(labels.names) * (len(labels.names) - 1):,} class pairs. Percentages are relative "
        "to the samples of the true class. Cost is the ground cost between the two classes.",
        header=("True class", "Predicted class", "Cost", *counts),
        pairs=pairs,
    )
