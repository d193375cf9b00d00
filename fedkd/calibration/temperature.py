"""Rules of thumb for the temperature of a classifier, which is not identifiable without labels.

They address two known causes of underconfidence. Clipping and noise set the scale of a
differentially private model's logits: with 77 classes, it can be right 67% of the time at a
confidence of 8%. And the mean of several teachers is more accurate than they are, but less
confident (Rahaman and Thiery, NeurIPS 2021).
"""

from __future__ import annotations

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, softmax
from fedkd.calibration.scaling import MAX_TEMPERATURE, MIN_TEMPERATURE, TINY

# These three were chosen on Banking77 and CLINC150; see docs/calibration.md.
LOGIT_STD = 2.5  # of calibrated classifiers with well-separated classes, on real samples
SYNTHETIC_LOGIT_STD = 2.0  # the same on Gaussian embeddings from noisy class means
MIXTURE_DISCOUNT = 0.7  # Similar classes give real logits heavier tails than Gaussians have.
MIN_CLASSES = 3  # With fewer, the logits of wrong classes have no spread to measure.
NUM_EM_STEPS = 30
# Uncertainty coefficients of overlapping and of separated classes, chosen on validation data.
OVERLAPPING = 0.5
SEPARATED = 0.65
CONFIDENCE_TOLERANCE = 1e-3  # A smaller loss of confidence is not worth restoring.


def temperature_from_spread(probs: FloatArray, logit_std: float = LOGIT_STD) -> float:
    """Estimate the temperature from the spread of the logits, without labels.

    The logits are scaled to a standard deviation that is typical of calibrated classifiers, or less
    if the top class hardly stands out from the noise in the others. This assumes that the classes
    are well separated. If they overlap, as ratings or emotions do, the result is overconfident.

    Args:
        probs: Predictions on unlabeled samples, shape (num_samples, num_classes).
        logit_std: The standard deviation to scale each sample's centered logits to.

    Returns:
        The divisor of the logits. It is 1 for two classes or constant predictions.

    Example:
        >>> temperature_from_spread(softmax(0.1 * np.eye(20))) < 0.1
        True
    """
    logits = np.log(np.maximum(probs, TINY, dtype=np.float64))
    logits -= logits.mean(axis=1, keepdims=True)
    deviations = logits - logits.mean(axis=0)
    if probs.shape[1] < MIN_CLASSES or deviations.std() < 1e-6:
        return 1.0
    scale = min(logit_std / logits.std(), MIXTURE_DISCOUNT * _mixture_scale(deviations))
    return 1 / float(np.clip(scale, 1 / MAX_TEMPERATURE, 1 / MIN_TEMPERATURE))


def ensemble_temperature(probs: FloatArray, lost_confidence: float = 1.0) -> float:
    """Estimate the temperature that restores the confidence lost by averaging, without labels.

    This is the milder of two estimates: :func:`temperature_from_spread`, and the temperature that
    raises the mean confidence by ``lost_confidence``. It fades to 1 if the classes overlap, since
    the teachers' disagreement then reflects real uncertainty.

    Args:
        probs: The student's predictions on unlabeled samples, shape (num_samples, num_classes).
        lost_confidence: How much the individual teachers' highest probability exceeds that of
            their mean, on average over these samples. The default sets no limit.

    Returns:
        The divisor of the logits, at most 1. It is 1 for two classes or no lost confidence.

    Example:
        >>> round(ensemble_temperature(softmax(4 * np.eye(20)), lost_confidence=0.15), 2)
        0.79
    """
    logits = np.log(np.maximum(probs, TINY, dtype=np.float64))
    target = float(probs.max(axis=1).mean()) + lost_confidence

    def excess_confidence(temperature: float) -> float:
        return float(softmax(logits / temperature).max(axis=1).mean()) - target

    temperature = temperature_from_spread(probs)
    if temperature >= 1 or lost_confidence < CONFIDENCE_TOLERANCE:
        return 1.0
    # Measured at a fixed logit spread, so that underconfidence is not mistaken for overlap.
    separation = _uncertainty_coefficient(softmax(logits / temperature))
    if excess_confidence(temperature) > 0:
        temperature = scipy.optimize.brentq(excess_confidence, temperature, 1)
    strength = np.interp(separation, [OVERLAPPING, SEPARATED], [0, 1])
    return float(temperature**strength)


def temperature_from_reference(probs: FloatArray, reference: FloatArray) -> float:
    """Estimate a two-class model's temperature from a calibrated classifier, without labels.

    This is Platt scaling (Platt, 1999) with the reference's probabilities as soft labels. The less
    the two agree, the less it sharpens. It never softens, since the reference may be the weaker
    classifier.

    Args:
        probs: The model's predictions on unlabeled samples, shape (num_samples, 2).
        reference: The calibrated classifier's predictions on them, of the same shape.

    Returns:
        The divisor of the logits, at most 1. It is 1 for constant predictions.

    Example:
        >>> round(temperature_from_reference(softmax(np.eye(2)), softmax(2 * np.eye(2))), 2)
        0.5
    """
    logits = np.log(np.maximum(probs, TINY, dtype=np.float64))
    log_odds = logits[:, 1] - logits[:, 0]
    spread = float(log_odds.std())
    if spread < 1e-6:
        return 1.0
    features = np.column_stack([(log_odds - log_odds.mean()) / spread, np.ones(len(probs))])
    targets = reference[:, 1]

    def loss(weights: Float64Array) -> tuple[float, Float64Array]:
        scores = features @ weights
        cross_entropy = np.logaddexp(0, scores) - targets * scores
        errors = scipy.special.expit(scores) - targets
        return float(cross_entropy.mean()), errors @ features / len(features)

    slope = scipy.optimize.minimize(loss, np.zeros(2), jac=True, method="L-BFGS-B").x[0]
    return 1 / float(np.clip(slope / spread, 1, 1 / MIN_TEMPERATURE))


def _uncertainty_coefficient(probs: FloatArray) -> float:
    """Return the fraction of the classes' entropy that the predictions remove (Theil's U)."""
    remaining = scipy.special.entr(probs).sum(axis=1).mean()
    return float(1 - remaining / max(scipy.special.entr(probs.mean(axis=0)).sum(), TINY))


def _mixture_scale(logits: Float64Array) -> float:
    """Fit logits z = μ onehot(y) + N(0, σ²) by EM, and return μ / σ², which calibrates them.

    ``logits`` has shape (num_samples, num_classes), and its rows and columns have mean 0.
    """
    num_classes = logits.shape[1]
    energy = np.square(logits).sum(axis=1).mean()
    centered_norm = 1 - 1 / num_classes  # squared norm of a one-hot vector minus its mean
    margin = logits.max(axis=1).mean()
    for _ in range(NUM_EM_STEPS):
        variance = max(energy - centered_norm * margin**2, 1e-3 * energy) / (num_classes - 1)
        scale = float(margin / variance)
        margin = (softmax(scale * logits) * logits).sum(axis=1).mean() / centered_norm
    return scale
