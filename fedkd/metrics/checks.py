"""Checks of predictions and labels that every measure makes first."""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.errors import DataError, expected
from fedkd.protocol.release import SIMPLEX_TOLERANCE

_TOLERANCE = SIMPLEX_TOLERANCE["float16"]


def check_not_empty(num_samples: int) -> None:
    """Raise :class:`DataError` for a test set without rows, on which no measure is defined."""
    if num_samples == 0:
        raise DataError(expected("test rows", 0, "be at least 1", "a larger data.test_size"))


def check_predictions(probs: Float64Array, y_true: Int64Array) -> None:
    """Raise :class:`DataError` unless ``probs`` (n, labels) and ``y_true`` (n,) can be measured.

    n ≥ 1, one probability vector a row (finite, on the simplex within what float16 loses), and
    every true label among the columns.
    """
    if probs.ndim != 2 or y_true.shape != probs.shape[:1]:
        raise DataError(
            expected(
                "shapes of probs and truth",
                (probs.shape, y_true.shape),
                "be (n, labels) and (n,)",
                "one row of probabilities for each true label",
            )
        )
    check_not_empty(len(y_true))
    if not np.isfinite(probs).all():
        bad = int((~np.isfinite(probs)).sum())
        raise DataError(
            expected("probs: count of non-finite values", bad, "equal 0", "a smaller learning rate")
        )
    off = float(np.abs(probs.sum(axis=1) - 1).max())
    if probs.min() < 0 or off > _TOLERANCE:
        raise DataError(
            expected(
                "probs: smallest value and largest |sum - 1|",
                (float(probs.min()), off),
                f"lie on the simplex within {_TOLERANCE}",
                "a softmax",
            )
        )
    if y_true.min() < 0 or y_true.max() >= probs.shape[1]:
        raise DataError(
            expected(
                "truth: smallest and largest label",
                (int(y_true.min()), int(y_true.max())),
                f"lie in 0..{probs.shape[1] - 1}",
                "test rows whose label is known",
            )
        )
