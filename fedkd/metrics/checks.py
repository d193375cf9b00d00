"""Input validation shared by all metrics."""

from __future__ import annotations

import numpy as np

from fedkd._utils.array_checks import SIMPLEX_TOLERANCE
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError

_TOLERANCE = SIMPLEX_TOLERANCE["float16"]


def check_predictions(probs: Float64Array, y_true: Int64Array) -> None:
    """Raise :class:`DataError` unless the predictions and labels are non-empty and valid.

    Args:
        probs: Probabilities that sum to 1 within float16 error, shape (num_samples, num_classes).
        y_true: Class indices, shape (num_samples,).
    """
    if probs.ndim != 2 or y_true.shape != probs.shape[:1]:
        message = f"$key must be 2-D with one row per label, got shapes $value and {y_true.shape}."
        raise DataError(message, key="probs", value=probs.shape, code="shape_mismatch")
    if not len(y_true):
        raise DataError("The test set is empty. Increase `data.test_size`.", code="empty_test_set")
    if count := int((~np.isfinite(probs)).sum()):
        message = "$key has $value non-finite values. Try a lower learning rate."
        raise DataError(message, key="probs", value=count, code="not_finite")
    deviation = float(np.abs(probs.sum(axis=1) - 1).max())
    if probs.min() < 0 or deviation > _TOLERANCE:
        message = (
            f"Each row of $key must be non-negative and sum to 1 (tolerance {_TOLERANCE}); the "
            f"smallest value is {probs.min():g} and the largest deviation is {deviation:g}."
        )
        raise DataError(message, key="probs", code="not_normalized", hint="Apply a softmax.")
    if y_true.min() < 0 or y_true.max() >= probs.shape[1]:
        message = f"$key must be between 0 and {probs.shape[1] - 1}, but its range is $value."
        raise DataError(message, key="y_true", value=(int(y_true.min()), int(y_true.max())))
