"""Adapt a student's probabilities to one site: an intercept, then a blend with the site's model.

The intercept corrects for the site's class frequencies (recalibration in the large; Steyerberg et
al., Statistics in Medicine 23(16), 2004). The weight of the site's own model is selected on its
out-of-fold predictions, as in stacking (Wolpert, Neural Networks 5(2), 1992).

A small site's labels differ from the student's predictions by chance, and adapting to that would
only add noise. Both steps therefore start from even odds that the site needs no change, and leave
the student as far as the site's evidence says (Kass and Raftery, JASA 90(430), 1995).

A site joins to learn the classes that it has never labeled, and its labels say nothing about how
often those occur. Both steps therefore only change the odds among the site's own classes.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.errors import ArgumentError
from fedkd.metrics.checks import check_predictions

MIN_SAMPLES = 20
NUM_FOLDS = 5
WEIGHTS = (0.0, 0.25, 0.5, 0.75, 1.0)
# Standard deviations of the intercept's Gaussian priors, for a site that differs a little or a lot.
PRIOR_SCALES = (0.5, 2.0)
MIN_PROBABILITY = 1e-6  # No model can veto a class.


@dataclass(frozen=True)
class Blend:
    """A site's logits: ((1 − weight) · (student's + intercept) + weight · own model's) / T.

    Attributes:
        intercept: One offset per class, or () to leave the student unchanged.
        weight: Weight of the site's own model, from 0 to 1.
        num_samples: Number of samples that it was fitted on.
        temperature: The divisor T, or None if the site has not checked the confidence.
        new_classes: Indices of the classes that the site has never labeled. Their intercept is 0,
            and the student takes the own model's place for them.
    """

    intercept: tuple[float, ...] = ()
    weight: float = 0.0
    num_samples: int = 0
    temperature: float | None = None
    new_classes: tuple[int, ...] = ()

    def apply(self, student: FloatArray, own: FloatArray | None = None) -> Float64Array:
        """Return personalized probabilities, shape (num_samples, num_classes).

        Args:
            student: The student's probabilities, shape (num_samples, num_classes).
            own: Those of the site's own model, of the same shape. Needed unless ``weight`` is 0.

        Raises:
            ValueError: If ``own`` is needed but missing.
        """
        if not self.intercept:
            return student.astype(np.float64)
        logits = _log(student) + self.intercept
        if self.weight:
            if own is None:
                raise ArgumentError("This blend needs the probabilities $key.", key="own")
            logits = (1 - self.weight) * logits + self.weight * self._complete(own, logits)
        return softmax(logits, self.temperature or 1.0)

    def soft_labels(self, student: FloatArray, own: FloatArray | None = None) -> Float64Array:
        """Like :meth:`apply`, but average probabilities, shape (num_samples, num_classes).

        A transfer set also has samples unlike the site's, on which its model's logits mislead.

        Args:
            student: The student's probabilities, shape (num_samples, num_classes).
            own: Those of the site's own model, if it has a weight, of the same shape.

        Example:
            >>> Blend((0.0, 0.0), 0.5).soft_labels(np.array([[0.2, 0.8]]), np.array([[0.6, 0.4]]))
            array([[0.4, 0.6]])
        """
        probs = replace(self, weight=0.0).apply(student)
        if own is None:
            return probs
        own_probs = replace(self, weight=1.0).apply(student, own)
        return (1 - self.weight) * probs + self.weight * own_probs

    def _complete(self, own: FloatArray, student_logits: Float64Array) -> Float64Array:
        """Return the own model's logits, with the student's for the new classes.

        The own model only divides the probability that the student gives to the site's classes.
        Otherwise it would veto every class that it has never seen.
        """
        is_own = np.isin(np.arange(own.shape[1]), self.new_classes, invert=True)
        logits = _log(own)
        total = partial(scipy.special.logsumexp, axis=1, keepdims=True)
        shift = total(student_logits[:, is_own]) - total(logits[:, is_own])
        return np.where(is_own, logits + shift, student_logits)

    def describe(self) -> str:
        """Say in one sentence what the personalized model is."""
        if not (self.intercept or self.num_samples):
            return "It is the shared student: the site has no samples, or its labels are coarser."
        if not self.intercept:
            return (
                f"It is the shared student: adapting and calibrating it needs {MIN_SAMPLES} "
                f"labeled samples, but there are {self.num_samples}."
            )
        calibrated = ", calibrated on the site's labels" if self.temperature else ""
        if self.weight == 1:
            scope = " on the site's classes" if self.new_classes else ""
            reason = "the student did not help in cross-validation"
            return f"It is the site's own model{scope}{calibrated}: {reason}."
        blend = f", blended with the site's own model at weight {self.weight:g}" * bool(self.weight)
        return f"It is the student with the site's intercept{blend}{calibrated}."


def fit_blend(
    student: FloatArray,
    y_true: Int64Array,
    own: FloatArray | None = None,
    folds: Int64Array | None = None,
    *,
    min_weight: float = 0.0,
) -> Blend:
    """Fit a site's intercept, and select the weight of its own model by the log loss.

    Args:
        student: The student's probabilities on the site's data, shape (num_samples, num_classes).
        y_true: The site's labels, shape (num_samples,).
        own: Out-of-fold probabilities of the site's own model, shape (num_samples, num_classes),
            as from ``cross_val_predict``. Rows of NaN are skipped. None fits only the intercept.
        folds: The fold of each sample, shape (num_samples,). The default is :func:`assign_folds`.
        min_weight: The lowest weight of an own model that has predictions, from 0 to 1. Raise it
            if the student has memorized these samples, which makes it look better than it is.

    Returns:
        The blend, which leaves the student unchanged if there are fewer than 20 samples.

    Raises:
        DataError: If the probabilities or labels are invalid.

    Example:
        >>> student = np.full((1000, 2), 0.5)
        >>> blend = fit_blend(student, np.repeat([0, 1], [900, 100]))
        >>> blend.apply(student[:1]).round(2)
        array([[0.9, 0.1]])
    """
    if len(y_true) < MIN_SAMPLES:
        return Blend(num_samples=len(y_true))
    check_predictions(student.astype(np.float64), y_true)
    every_class = np.arange(student.shape[1])
    # Whoever labels one of two classes has also ruled out the other.
    classes = np.unique(y_true) if len(every_class) > 2 else every_class
    probs = _restrict(student, classes)
    labels = np.searchsorted(classes, y_true)
    weight = 0.0
    if own is not None and (has_prediction := np.isfinite(own).all(axis=1)).sum() >= MIN_SAMPLES:
        check_predictions(own[has_prediction].astype(np.float64), y_true[has_prediction])
        folds = assign_folds(y_true) if folds is None else folds
        weight = max(_select_weight(probs, labels, _restrict(own, classes), folds), min_weight)
    offsets = np.array(fit_intercept(probs, labels))
    intercept = np.zeros(len(every_class))
    intercept[classes] = offsets - offsets[labels].mean()  # New classes lose nothing on average.
    new_classes = tuple(np.setdiff1d(every_class, classes).tolist())
    return Blend(tuple(intercept.tolist()), weight, len(y_true), new_classes=new_classes)


def _restrict(probs: FloatArray, classes: Int64Array) -> Float64Array:
    """Return the probabilities given that a sample has one of ``classes``, in their order."""
    floored = np.maximum(probs[:, classes].astype(np.float64), MIN_PROBABILITY)
    restricted: Float64Array = floored / floored.sum(axis=1, keepdims=True)
    return restricted


def fit_intercept(probs: FloatArray, y_true: Int64Array) -> tuple[float, ...]:
    """Return the offset of each class's logit, shrunk as far as the labels leave it in doubt.

    This averages no offset and the best one under each of ``PRIOR_SCALES``, weighted by their
    posterior probabilities (Bayesian model averaging).

    Args:
        probs: Predicted probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
    """
    floored = _restrict(probs, np.arange(probs.shape[1]))
    counts = np.bincount(y_true, minlength=probs.shape[1])
    fits = [_fit_under_prior(floored, counts, scale) for scale in PRIOR_SCALES]
    intercepts, log_bayes_factors = map(np.array, zip(*fits, strict=True))
    return tuple((_posterior(log_bayes_factors) @ intercepts).tolist())


def _fit_under_prior(
    probs: Float64Array, counts: Int64Array, scale: float
) -> tuple[Float64Array, float]:
    """Return the most probable intercept, and the prior's log Bayes factor against no intercept.

    The evidence is Laplace's approximation (Bishop, Pattern Recognition and Machine Learning, 2006,
    equation 4.137).

    Args:
        probs: Positive probabilities, shape (num_samples, num_classes).
        counts: The number of labels of each class, shape (num_classes,).
        scale: The standard deviation of the Gaussian prior.
    """

    def loss(intercept: Float64Array) -> tuple[float, Float64Array]:
        # Scaling the probabilities takes one exponential per class, where logits take one per cell.
        shifted = intercept - intercept.max()
        factors = np.exp(shifted)
        normalizer = probs @ factors
        penalty = intercept / scale**2
        value = np.log(normalizer).sum() - counts @ shifted + penalty @ intercept / 2
        return value, factors * ((1 / normalizer) @ probs) - counts + penalty

    result = scipy.optimize.minimize(loss, np.zeros(len(counts)), jac=True, method="L-BFGS-B")
    fitted = probs * np.exp(result.x - result.x.max())
    fitted /= fitted.sum(axis=1, keepdims=True)
    hessian = np.diag(fitted.sum(axis=0)) - fitted.T @ fitted
    _, log_determinant = np.linalg.slogdet(np.eye(len(counts)) + scale**2 * hessian)
    return result.x, float(-result.fun - log_determinant / 2)


def _posterior(log_bayes_factors: Float64Array) -> Float64Array:
    """Return the probability of each change to the student. The rest is that of no change.

    Args:
        log_bayes_factors: The evidence for each change against none, shape (num_changes,). The
            changes share one half of the prior equally.
    """
    log_odds = log_bayes_factors - np.log(len(log_bayes_factors))
    posterior: Float64Array = scipy.special.softmax(np.append(log_odds, 0.0))
    return posterior[:-1]


def assign_folds(
    y_true: Int64Array, groups: Sequence[str] = (), seed: int = 0, *, num_folds: int = NUM_FOLDS
) -> Int64Array:
    """Assign each sample to a stratified fold, shape (num_samples,).

    Unlike ``StratifiedGroupKFold``, this accepts classes of any size, and fewer groups than folds.

    Args:
        y_true: Labels, shape (num_samples,).
        groups: The ID of each sample's person, if any. A group stays in one fold.
        seed: Seed for the shuffling.
        num_folds: The number of folds.
    """
    ids = np.array(groups, object) if len(groups) else np.arange(len(y_true))
    _, first, unit = np.unique(ids, return_index=True, return_inverse=True)
    order = np.lexsort((np.random.default_rng(seed).random(len(first)), y_true[first]))
    return (np.argsort(order) % num_folds)[unit].astype(np.int64)


def _select_weight(
    student: FloatArray, y_true: Int64Array, own: FloatArray, folds: Int64Array
) -> float:
    has_prediction = np.isfinite(own).all(axis=1)
    errors = np.zeros(len(WEIGHTS))
    for fold in np.unique(folds[has_prediction]):
        intercept = fit_intercept(student[folds != fold], y_true[folds != fold])
        rows = has_prediction & (folds == fold)
        for index, weight in enumerate(WEIGHTS):
            probs = Blend(intercept, weight).apply(student[rows], own[rows])
            errors[index] -= _log(probs[np.arange(len(probs)), y_true[rows]]).sum()
    # Select instead of averaging: any weight above 0 makes the site keep and run a second model.
    own_model_helps = _posterior(errors[0] - errors[1:]).sum() > 0.5
    return WEIGHTS[int(errors.argmin())] if own_model_helps else 0.0


def _log(probs: FloatArray) -> Float64Array:
    return np.log(np.maximum(probs.astype(np.float64), MIN_PROBABILITY))
