"""Calibrate a site's model with a temperature, on labels that never leave the site.

Without validation, no label has checked a student's confidence, which can be off by 0.3. The
temperature (Guo et al., ICML 2017) is the last step of personalization, so it never changes which
class is the most probable.

It needs samples that the student has not learned. Anchored rounds memorize enough of a site's
training rows that a temperature from those tripled the ECE on GoEmotions.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array
from fedkd.calibration.scaling import (
    LOG_TEMPERATURE_STD,
    MAX_TEMPERATURE,
    MIN_TEMPERATURE,
    TINY,
    Calibration,
)
from fedkd.models.personalization.blend import MIN_SAMPLES, Blend, assign_folds


def fit_temperature(
    probs: FloatArray, y_true: Int64Array, new_classes: Sequence[int] = ()
) -> float:
    """Return the temperature that a site's labels call for, however common its new classes are.

    The likelihood of all classes assumes that the new ones never occur, and that of the site's own
    classes ignores them. This goes only as far from 1 as both agree.

    Args:
        probs: Predictions on samples that the model has not learned, (num_samples, num_classes).
        y_true: Their labels, shape (num_samples,).
        new_classes: The classes that the site's training samples lack.

    Example:
        >>> probs, y_true = np.tile([0.6, 0.4], (1000, 1)), np.repeat([0, 1], [900, 100])
        >>> Calibration(fit_temperature(probs, y_true)).apply(probs[:1]).round(1)
        array([[0.9, 0.1]])
    """
    logits = np.log(np.maximum(probs, TINY, dtype=np.float64))
    unlabeled = np.setdiff1d(new_classes, y_true)
    own = np.setdiff1d(np.arange(logits.shape[1]), unlabeled)
    among_all = _fit_log_temperature(logits, y_true)
    among_own = _fit_log_temperature(logits[:, own], np.searchsorted(own, y_true))
    return float(np.exp(np.median([0.0, among_all, among_own])))


def _fit_log_temperature(logits: Float64Array, y_true: Int64Array) -> float:
    """Return the most probable log temperature, shrunk by the probability that 0 is right.

    Like the intercept, this starts from even odds of no change, and uses Laplace's approximation.
    """
    centered = logits - logits[np.arange(len(y_true)), y_true, None]

    def loss(log_temperature: float) -> float:
        nll = scipy.special.logsumexp(centered / np.exp(log_temperature), axis=1).sum()
        return float(nll + (log_temperature / LOG_TEMPERATURE_STD) ** 2 / 2)

    bounds = np.log([MIN_TEMPERATURE, MAX_TEMPERATURE])
    best = float(scipy.optimize.minimize_scalar(loss, bounds=bounds, method="bounded").x)
    scaled = centered / np.exp(best)
    fitted = scipy.special.softmax(scaled, axis=1)
    information = (fitted * (scaled - (fitted * scaled).sum(axis=1, keepdims=True)) ** 2).sum()
    log_bayes_factor = loss(0.0) - loss(best) - np.log1p(LOG_TEMPERATURE_STD**2 * information) / 2
    return best * float(scipy.special.expit(log_bayes_factor))


def calibrate_out_of_fold(
    probs: FloatArray, y_true: Int64Array, new_classes: Sequence[int], groups: Sequence[str] = ()
) -> Float64Array:
    """Calibrate each fold with the other folds' temperature, so that the same rows can score it.

    Args:
        probs: Test probabilities before any temperature, shape (num_samples, num_classes).
        y_true: Their labels, shape (num_samples,).
        new_classes: The classes that the site's training samples lack.
        groups: The ID of each sample's person, if any.
    """
    folds = assign_folds(y_true, groups)
    calibrated = probs.astype(np.float64)
    for fold in np.unique(folds):
        rows = folds == fold
        temperature = fit_temperature(probs[~rows], y_true[~rows], new_classes)
        calibrated[rows] = Calibration(temperature).apply(probs[rows])
    return calibrated


def calibrate_on_training_rows(
    blend: Blend,
    student: FloatArray,
    y_true: Int64Array,
    own: FloatArray | None,
    *,
    is_unseen: bool,
) -> Blend:
    """Add a temperature to a blend, unless the student may have memorized these samples.

    That is suspected if it gets more of them right than the site's own model does out of fold.

    Args:
        blend: The result of ``fit_blend`` for the other arguments.
        student: The student's probabilities on the site's data, shape (num_samples, num_classes).
        y_true: The site's labels, shape (num_samples,).
        own: Out-of-fold probabilities of the site's own model, if it trains one, of the same shape.
        is_unseen: Whether the student is known not to have learned from these samples.
    """
    if own is not None and (rows := np.isfinite(own).all(axis=1)).any():
        student, y_true, own = student[rows], y_true[rows], own[rows]
        student_hits, own_hits = ((p.argmax(axis=1) == y_true).sum() for p in (student, own))
        if student_hits > own_hits and not is_unseen:
            return blend
    if len(y_true) < MIN_SAMPLES:
        return blend
    temperature = fit_temperature(blend.apply(student, own), y_true, blend.new_classes)
    return replace(blend, temperature=temperature)
