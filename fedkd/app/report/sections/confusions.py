"""Report section with confusion matrices, or the most often confused pairs of many classes."""

from collections.abc import Mapping
from functools import partial

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.app.report.charts.clients import has_equal_costs
from fedkd.app.report.parts import render_template
from fedkd.metrics.sharpness import CONTROL_PREFIX
from fedkd.results.formatting import format_number
from fedkd.results.seed_result import PooledPredictions
from fedkd.transport.ground_cost import LabelSpace

MAX_MATRIX_CLASSES = 12
MAX_PAIRS = 20
MAX_METHODS = 6


def confusion_section(predictions: Mapping[str, PooledPredictions], labels: LabelSpace) -> str:
    """Render the confusions of each model but the controls, weighted by any ground cost."""
    has_costs = not has_equal_costs(labels)
    render = partial(
        render_template, "sections/confusions.html", labels=labels, has_costs=has_costs
    )
    counts = {
        name: _count_pairs(p)
        for name, p in predictions.items()
        if not name.startswith(CONTROL_PREFIX) and p.probs.shape[1] == len(labels.names)
    }
    if not counts:
        return ""
    rates = {
        name: count / count.sum(axis=1, keepdims=True).clip(min=1) for name, count in counts.items()
    }
    if len(labels.names) <= MAX_MATRIX_CLASSES:
        max_cost = max((rate * labels.cost).max() for rate in rates.values()) or 1.0
        return render(rates=rates, max_cost=max_cost)
    models = list(counts)[:MAX_METHODS]
    total = sum(counts[name] / counts[name].sum() for name in models) * labels.cost
    worst = np.argsort(-total.ravel(), kind="stable")[:MAX_PAIRS]
    pairs = [
        (
            labels.names[true],
            labels.names[predicted],
            format_number(labels.cost[true, predicted], 2) if has_costs else "",
            *(f"{100 * rates[name][true, predicted]:.0f} %" for name in models),
        )
        for true, predicted in zip(*np.unravel_index(worst, total.shape), strict=True)
        if total[true, predicted] > 0
    ]
    return render(pairs=pairs, models=models)


def _count_pairs(predictions: PooledPredictions) -> Int64Array:
    """Count samples by true and predicted class, shape (num_classes, num_classes)."""
    counts = np.zeros((predictions.probs.shape[1],) * 2, np.int64)
    np.add.at(counts, (predictions.y_true, predictions.probs.argmax(axis=1)), 1)
    return counts
