"""Encode weighted predictions as integers whose sum gives their weighted mean."""

from __future__ import annotations

import math

import numpy as np

from fedkd._utils.arrays import Float64Array, UInt32Array
from fedkd.aggregation.ensemble import PROB_FLOOR, correct_bias, smooth_probs
from fedkd.aggregation.weights import WeightingScheme, scheme_weights

# Upper bounds for the weighting schemes that can exceed 1, given ln(PROB_FLOOR) <= ln p <= 0.
_MAX_WEIGHT: dict[WeightingScheme, float] = {
    "bias": math.sqrt(2),
    "variance": math.log(PROB_FLOOR) ** 2 / 4 + 1,
}


def weighted_contribution(
    probs: Float64Array,
    weighting: WeightingScheme,
    *,
    size_fraction: float,
    bias: Float64Array | None,
    prior_factors: Float64Array | None = None,
) -> Float64Array:
    """Compute client u's secure aggregation input: weighted probabilities w_u p_u and weights w_u.

    The weights are unnormalized :func:`~fedkd.aggregation.weights.scheme_weights`.

    Args:
        probs: Class probabilities before smoothing, shape (num_samples, num_classes). All-zero rows
            mark missing predictions and get zero weight.
        weighting: Teacher weighting scheme.
        size_fraction: The client's fraction of all private samples, for the "size" scheme.
        bias: The client's bias vector, shape (num_classes,), for the "bias" scheme.
        prior_factors: Class prior correction factors, shape (num_classes,).

    Returns:
        Array of shape (num_samples, num_classes + 1) with the weight in the last column.
    """
    smoothed = smooth_probs(probs, prior_factors)
    if weighting == "size":
        weights = np.full(len(smoothed), size_fraction)
    else:
        vector = correct_bias(bias, prior_factors)
        vectors = None if vector is None else vector[None]
        weights = scheme_weights(weighting, smoothed[None], np.ones(1), vectors, normalize=False)[0]
    weights = np.where(np.any(probs, axis=1), weights, 0.0)
    return np.concatenate([weights[:, None] * smoothed, weights[:, None]], axis=1)


def quantize(values: Float64Array, num_clients: int, weighting: WeightingScheme) -> UInt32Array:
    """Round a contribution to the finest fixed-point scale at which the sum cannot overflow."""
    # Size weights already sum to 1 across clients.
    max_sum = 1.0 if weighting == "size" else num_clients * _MAX_WEIGHT.get(weighting, 1.0)
    scale = math.floor((2**32 - 1 - num_clients) / max_sum)
    return np.rint(values * scale).astype(np.uint64).astype(np.uint32)


def weighted_mean(total: UInt32Array) -> Float64Array:
    """Return weighted mean probabilities from the aggregate, (num_samples, num_classes + 1).

    Samples with zero total weight get the uniform distribution.
    """
    sums = total[:, :-1].astype(np.float64)
    sums[sums.sum(axis=1) == 0] = 1.0
    return np.asarray(sums / sums.sum(axis=1, keepdims=True), np.float64)
