"""A paired comparison of a retrained model with its predecessor."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import Notice
from fedkd.metrics.additive import MAX_NLL


def compare_models(
    before: Float64Array, after: Float64Array, y_true: Int64Array, groups: Sequence[str] = ()
) -> Notice:
    """Describe the change in accuracy and NLL, with a verdict from a paired t-test of the NLL.

    Args:
        before: The earlier model's probabilities, shape (num_samples, num_classes).
        after: The new model's, of the same shape.
        y_true: Class indices, shape (num_samples,).
        groups: The ID of each sample's person, whose samples are not independent.

    Example:
        >>> before = np.full((3, 2), 0.5)
        >>> after = np.array([[0.9, 0.1], [0.2, 0.8], [0.1, 0.9]])
        >>> compare_models(before, after, np.array([0, 1, 1])).details["verdict"]
        'better'
    """
    probs = np.stack([before, after])
    rows = np.arange(len(y_true))
    losses = -np.log(probs[:, rows, y_true].clip(np.exp(-MAX_NLL)))
    people = np.unique(groups, return_inverse=True)[1] if len(groups) else rows
    changes = np.bincount(people, losses[1] - losses[0])
    verdict = "no clear difference"
    if np.ptp(changes) and scipy.stats.ttest_1samp(changes, 0).pvalue < 0.05:
        verdict = "better" if changes.sum() < 0 else "worse"

    accuracy = (probs.argmax(axis=2) == y_true).mean(axis=1).tolist()
    nll = losses.mean(axis=1).tolist()
    text = (
        f"On {len(rows):,} samples that neither student trained on, accuracy went from "
        f"{accuracy[0]:.3f} to {accuracy[1]:.3f} and NLL from {nll[0]:.3f} to {nll[1]:.3f}: "
        f"{verdict}."
    )
    return Notice(text, code="comparison", verdict=verdict, nll=nll, num_samples=len(rows))
