"""A rule of thumb for the temperature of a classifier whose confidence means nothing.

Without labels, the temperature is not identifiable, so fedkd normally keeps the teachers'. But
clipping and noise set the scale of a differentially private model's logits: with 77 classes, it can
be right 67% of the time at a confidence of 8%. This module replaces that scale.
"""

from __future__ import annotations

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray, softmax
from fedkd.calibration.scaling import MAX_TEMPERATURE, MIN_TEMPERATURE, TINY

# These three were chosen on Banking77 and CLINC150; see docs/calibration.md.
LOGIT_STD = 2.5  # of calibrated classifiers with well-separated classes, on real samples
SYNTHETIC_LOGIT_STD = 2.0  # the same on Gaussian embeddings from noisy class means
MIXTURE_DISCOUNT = 0.7  # Similar classes give real logits heavier tails than Gaussians have.
MIN_CLASSES = 3  # With fewer, the logits of wrong classes have no spread to measure.
NUM_EM_STEPS = 30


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
