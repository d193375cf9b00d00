"""Input validation shared by all metrics."""

import numpy as np

from fedkd._utils.array_checks import check_distributions
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError


def check_predictions(probs: Float64Array, y_true: Int64Array) -> None:
    """Raise :class:`DataError` unless the predictions and labels are non-empty and valid.

    Args:
        probs: Probabilities, shape (num_samples, num_classes).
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
    check_distributions("probs", probs, error=DataError)
    if y_true.min() < 0 or y_true.max() >= probs.shape[1]:
        message = f"$key must be between 0 and {probs.shape[1] - 1}, but its range is $value."
        raise DataError(message, key="y_true", value=(int(y_true.min()), int(y_true.max())))
