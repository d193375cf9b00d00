"""A fitted calibration, softmax(logits / T + b), and its record in ``calibration.json``.

This is bias-corrected temperature scaling (Alexandari et al., ICML 2020).
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd.columns.alignment import align, align_columns, class_axis

PriorSource = Literal["class-counts", "estimated", "labels", "validation", "none"]
TemperatureSource = Literal["labels", "validation", "none"]

CALIBRATION_FILE = "calibration.json"
MIN_TEMPERATURE = 0.05  # with many classes, correct predictions can have a confidence of 0.1
MAX_TEMPERATURE = 10.0
LOG_TEMPERATURE_STD = 0.5  # Gaussian prior that keeps T near 1 on small samples
TINY = float(np.finfo(np.float64).tiny)
PRIOR_DESCRIPTIONS: dict[PriorSource, str] = {
    "class-counts": "Probabilities are calibrated to the pooled class frequencies, from class "
    "counts that were already released.",
    "estimated": "Probabilities are calibrated to class frequencies estimated from the soft "
    "labels, so they share any bias of those.",
    "labels": "Probabilities are calibrated on labeled data.",
    "validation": "Probabilities follow the model that the clients' held-out loss or votes chose.",
    "none": "Probabilities are not calibrated to the class frequencies.",
}
UNCHECKED_CONFIDENCE = "Confidence is that of the soft labels, and was not checked against labels."
MIN_PROB = 1e-12
# Prior on the distance of an intercept from its Bayes adjustment, in logits.
INTERCEPT_STD = 0.5


@dataclass(frozen=True)
class Calibration:
    """The map from logits z to softmax(z / temperature + intercepts), and where it comes from.

    A student's output layer already includes it, so do not apply it to a student's predictions.

    Attributes:
        temperature: Divisor of the logits.
        intercepts: One offset per class, or () for none.
        prior_source: What the intercepts were fitted to: released "class-counts", frequencies
            "estimated" from the teachers, "labels", the clients' "validation", or "none".
        temperature_source: Likewise: "labels", "validation", or "none".

    Example:
        >>> Calibration(1.0, (np.log(3), 0.0)).apply(np.array([[0.5, 0.5]])).round(2)
        array([[0.75, 0.25]])
    """

    temperature: float = 1.0
    intercepts: tuple[float, ...] = ()
    prior_source: PriorSource = "none"
    temperature_source: TemperatureSource = "none"

    def apply(self, probs: FloatArray) -> Float64Array:
        """Calibrate the probabilities ``probs``, shape (num_samples, num_classes)."""
        logits = np.log(np.maximum(probs, TINY, dtype=np.float64))
        return softmax(logits / self.temperature + self._offsets)

    def inverse(self) -> Calibration:
        """Return the map that undoes this one."""
        intercepts = tuple(-self.temperature * value for value in self.intercepts)
        return Calibration(1 / self.temperature, intercepts)

    def then(self, other: Calibration) -> Calibration:
        """Return the map that applies this one and then ``other``, with the latter's sources."""
        offsets = self._offsets / other.temperature + other._offsets
        return replace(
            other,
            temperature=self.temperature * other.temperature,
            intercepts=tuple(offsets.tolist()) if offsets.ndim else (),
        )

    def describe(self) -> str:
        """Say what the probabilities were calibrated to, for reports and model cards."""
        prior = PRIOR_DESCRIPTIONS[self.prior_source]
        return prior if self.is_checked else f"{prior} {UNCHECKED_CONFIDENCE}"

    @property
    def is_checked(self) -> bool:
        """Whether labels have set the temperature, and thus the model's confidence."""
        # Students saved by earlier versions name rules of thumb, which no labels checked either.
        return self.temperature_source in ("labels", "validation")

    def save(self, folder: Path) -> None:
        """Write ``calibration.json`` to a model's ``folder``."""
        write_json(folder / CALIBRATION_FILE, asdict(self))

    @classmethod
    def load(cls, folder: Path) -> Calibration:
        """Read the calibration that the model in ``folder`` includes, or else the identity.

        Raises:
            ModelError: If the file is corrupt.
        """
        return read_record(folder / CALIBRATION_FILE, cls._parse) or cls()

    @classmethod
    def from_records(cls, records: Mapping[str, bytes]) -> Calibration:
        """Like :meth:`load`, from the contents of a model's files. A damaged one counts as none."""
        try:
            return cls._parse(json.loads(records[CALIBRATION_FILE]))
        except LookupError, TypeError, ValueError:
            return cls()

    @classmethod
    def _parse(cls, content: dict[str, Any]) -> Calibration:
        return cls(
            float(content["temperature"]),
            tuple(map(float, content["intercepts"])),
            content["prior_source"],
            content["temperature_source"],
        )

    @property
    def _offsets(self) -> Float64Array:
        return np.array(self.intercepts or 0.0)


def fit_to_labels(probs: FloatArray, labels: Int64Array | FloatArray) -> Calibration:
    """Fit a temperature and intercepts by maximum likelihood, regularized toward no change.

    This is bias-corrected temperature scaling (Alexandari et al., ICML 2020).

    Args:
        probs: Predictions on held-out samples, shape (num_samples, num_classes).
        labels: Their class indices, shape (num_samples,), or soft labels shaped like ``probs``. The
            class frequencies must be those of the population that the model is for, since the
            intercepts follow them.

    Example:
        >>> probs, labels = np.full((1000, 2), 0.5), np.repeat([0, 1], [900, 100])
        >>> fit_to_labels(probs, labels).apply(probs[:1]).round(2)
        array([[0.9, 0.1]])
    """
    labels = np.asarray(align_columns("labels", labels, class_axis(probs)))
    probs = np.asarray(probs)
    num_classes = probs.shape[1]
    logits = np.log(np.maximum(probs, TINY, dtype=np.float64))
    targets = labels if labels.ndim == 2 else np.equal.outer(labels, np.arange(num_classes))
    precision = np.append(LOG_TEMPERATURE_STD, np.full(num_classes, INTERCEPT_STD)) ** -2

    def loss(parameters: Float64Array) -> tuple[float, Float64Array]:
        scaled = logits / np.exp(parameters[0])
        log_probs = scipy.special.log_softmax(scaled + parameters[1:], axis=1)
        errors = np.exp(log_probs) - targets
        gradient = np.append(-np.vdot(errors, scaled), errors.sum(axis=0))
        value = precision @ np.square(parameters) / 2 - np.vdot(targets, log_probs)
        return float(value), gradient + precision * parameters

    bounds = [(np.log(MIN_TEMPERATURE), np.log(MAX_TEMPERATURE)), *[(None, None)] * num_classes]
    start = np.zeros(1 + num_classes)
    best = scipy.optimize.minimize(loss, start, jac=True, method="L-BFGS-B", bounds=bounds).x
    return Calibration(float(np.exp(best[0])), tuple(best[1:].tolist()), "labels", "labels")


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
