"""A paired comparison of a retrained model with its predecessor."""

from collections.abc import Sequence
from typing import Any

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, Float64Array, Int64Array
from fedkd.errors import Notice
from fedkd.metrics.additive import MAX_NLL

MIN_PEOPLE = 20  # for a verdict. Losses are too skewed for a t-test of fewer.


def compare_models(
    before: Float64Array,
    after: Float64Array,
    y_true: Int64Array,
    groups: Sequence[str] = (),
    old_classes: Int64Array | None = None,
    *,
    is_unseen: bool = True,
) -> Notice:
    """Describe the change in accuracy and NLL, with a verdict from paired t-tests.

    Args:
        before: The earlier model's probabilities, shape (num_samples, num_classes).
        after: The new model's, of the same shape.
        y_true: Class indices, shape (num_samples,).
        groups: The ID of each sample's person, whose samples are not independent.
        old_classes: The indices of the earlier model's classes, if it lacks any. Its probabilities
            of the others are 0, so only their accuracy is stated.
        is_unseen: Whether it is known that no model has seen the samples.

    Example:
        >>> before = np.full((30, 2), 0.5)
        >>> after = np.array([[0.9, 0.1], [0.2, 0.8], [0.1, 0.9]] * 10)
        >>> compare_models(before, after, np.array([0, 1, 1] * 10)).details["verdict"]
        'better'
    """
    is_old = np.isin(y_true, np.arange(after.shape[1]) if old_classes is None else old_classes)
    subject = "that neither student trained on" if is_unseen else "that give only upper bounds"
    sentences = []
    details: dict[str, Any] = {"verdict": "no clear difference", "nll": [], "num_samples": 0}
    if is_old.any():
        probs = np.stack([before[is_old], after[is_old]])
        people = np.asarray(groups)[is_old] if len(groups) else np.arange(is_old.sum())
        change, details = _compare(probs, y_true[is_old], people)
        classes = "" if is_old.all() else " of the old classes"
        sentences.append(f"On {is_old.sum():,} samples{classes} {subject}, {change}.")
    if not is_old.all():
        accuracy = float(np.mean(after[~is_old].argmax(axis=1) == y_true[~is_old]))
        details["new_accuracy"] = accuracy
        count = (~is_old).sum()
        value = f"{'' if is_unseen else 'at most '}{accuracy:.3f}"
        sentences.append(f"On {count:,} samples of the new classes, accuracy is {value}.")
    return Notice(" ".join(sentences), code="comparison", **details)


def _compare(
    probs: Float64Array, y_true: Int64Array, groups: AnyArray
) -> tuple[str, dict[str, Any]]:
    """Compare two models' ``probs``, shape (2, num_samples, num_classes), in words and values."""
    rows = np.arange(len(y_true))
    losses = -np.log(probs[:, rows, y_true].clip(np.exp(-MAX_NLL)))
    people = np.unique(groups, return_inverse=True)[1]
    hits = (probs.argmax(axis=2) == y_true).astype(float)
    verdict = "no clear difference"
    # A few large losses can hide a clear change in the errors, so those are tested too.
    for values, level in ((losses, 0.05), (-hits, 0.01)):
        changes = np.bincount(people, values[1] - values[0])
        can_test = len(changes) >= MIN_PEOPLE and np.ptp(changes)
        if can_test and scipy.stats.ttest_1samp(changes, 0).pvalue < level:
            verdict = "better" if changes.sum() < 0 else "worse"
            break

    accuracy = hits.mean(axis=1).tolist()
    nll = losses.mean(axis=1).tolist()
    text = (
        f"accuracy went from {accuracy[0]:.3f} to {accuracy[1]:.3f} and NLL from {nll[0]:.3f} to "
        f"{nll[1]:.3f}: {verdict}"
    )
    return text, {"verdict": verdict, "nll": nll, "num_samples": len(rows)}
