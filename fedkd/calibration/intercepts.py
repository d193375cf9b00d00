"""Intercepts that make a classifier's mean prediction match known class frequencies."""

from __future__ import annotations

import numpy as np
import scipy

from fedkd._utils.alignment import (
    align,
    class_axis,
)
from fedkd._utils.arrays import Float64Array, FloatArray

MIN_PROB = 1e-12
# Prior on the distance of an intercept from its Bayes adjustment, in logits.
INTERCEPT_STD = 0.5


def match_prior(
    probs: FloatArray,
    prior: Float64Array,
    sample_weight: FloatArray | None = None,
    prior_variance: Float64Array | float = 0.0,
) -> Float64Array:
    """Fit intercepts b such that the mean of softmax(log p + b) is ``prior``, without labels.

    This starts from Bayes' rule, b = log(prior / mean prediction) (Saerens et al., 2002), and
    solves the likelihood equation of the intercepts, which needs only the class frequencies.
    Forcing a confident classifier to reproduce a noisy or false frequency would flip correct
    predictions. The solution is therefore shrunk toward Bayes' rule by the standard error of both
    sides of the equation.

    Args:
        probs: Predictions on unlabeled samples, shape (num_samples, num_classes).
        prior: Class frequencies in the population of these samples, shape (num_classes,). A Series
            or dict is matched with the columns of ``probs``.
        sample_weight: Importance weights toward that population, shape (num_samples,).
        prior_variance: Squared standard error of ``prior``, shape (num_classes,) or a scalar.

    Returns:
        Intercepts with mean 0, shape (num_classes,).

    Example:
        >>> match_prior(np.full((100, 2), 0.5), np.array([0.9, 0.1])).round(2)
        array([ 1.1, -1.1])
    """
    classes = class_axis(probs)
    prior = align("prior", prior, classes)
    prior_variance = align("prior_variance", prior_variance, classes)
    probs = np.maximum(np.asarray(probs), MIN_PROB, dtype=np.float64)
    weights = np.ones(len(probs)) if sample_weight is None else sample_weight.astype(np.float64)
    weights = weights / weights.sum()
    prior = np.maximum(prior, MIN_PROB)
    prior = prior / prior.sum()
    bayes = _bayes_adjustment(probs, prior, weights, prior_variance)
    adjusted = probs * np.exp(bayes)
    adjusted /= adjusted.sum(axis=1, keepdims=True)
    curvature = np.maximum(weights @ (adjusted * (1 - adjusted)), MIN_PROB)
    variance = np.square(weights) @ np.square(adjusted - weights @ adjusted) + prior_variance
    penalty = variance / (curvature * INTERCEPT_STD**2)
    unit = (curvature + penalty) ** -0.5  # so that rare classes converge as fast as frequent ones

    def loss(scaled: Float64Array) -> tuple[float, Float64Array]:
        shift = scaled * unit
        totals = adjusted @ np.exp(shift)
        mean = np.exp(shift) * ((weights / totals) @ adjusted)
        value = weights @ np.log(totals) - prior @ shift + penalty @ np.square(shift) / 2
        return float(value), unit * (mean - prior + penalty * shift)

    solution = scipy.optimize.minimize(
        loss,
        np.zeros(len(prior)),
        jac=True,
        method="L-BFGS-B",
        options={"ftol": 1e-13, "gtol": 1e-8},
    )
    intercepts = bayes + solution.x * unit
    return np.asarray(intercepts - intercepts.mean(), np.float64)


def _bayes_adjustment(
    probs: FloatArray,
    prior: Float64Array,
    weights: Float64Array,
    prior_variance: Float64Array | float,
) -> Float64Array:
    """Return log(prior / mean prediction), times the share of their difference that is not chance.

    On a few dozen samples, the mean prediction differs from the prior even if it is calibrated.
    """
    mean = weights @ probs
    chance = ((np.square(weights) @ np.square(probs - mean) + prior_variance) / mean).sum()
    observed = (np.square(prior - mean) / mean).sum()
    shrinkage = 1 - chance / observed if observed > chance else 0.0  # James–Stein
    return np.asarray(shrinkage * np.log(prior / mean), np.float64)
