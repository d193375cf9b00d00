"""Calibrate a student under differential privacy, from a few bounded sums over private samples.

Noise in the statistics and clipped gradients both distort a student's confidence, and can scale the
rate of a rare class by a factor of ten. The clients therefore report two kinds of sums that are
zero in expectation for a calibrated model: the residual of each class, which corrects the
intercepts, and a score at three temperatures, whose root is the right one. The server does not know
how strongly real samples respond to a correction, so it asks a few times.

No samples are held out, since noise leaves little overfitting and needs all of them.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, replace
from typing import Self

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.calibration.intercepts import match_prior
from fedkd.calibration.scaling import fit_to_labels
from fedkd.errors import ArgumentError

NUM_PASSES = 3
OCTAVES = np.array([-1.0, 0.0, 1.0])  # log₂ of the candidates' scales, relative to the middle one
OCTAVE_STD = 0.5  # Gaussian prior on the right value
# Of a class's rate to its odds, until a pass has shown it. Confident predictions respond less.
ELASTICITY = 0.6
ELASTICITY_RANGE = (0.4, 1.2)
MAX_SECANT_OCTAVES = 0.4  # A larger change of temperature hides the effect of the intercepts.
SAMPLE_NORM = math.sqrt(3)  # A residual has a squared norm of at most 2, and the scores of 1.
_SCORE_WEIGHT = 1 / (2 * math.sqrt(len(OCTAVES)))  # A score is between −2 and 2.
_MIDDLE = len(OCTAVES) // 2
_NUM_GRID_POINTS = 201
_MAX_MAGNITUDE = 1e6
_TINY = 1e-12


@dataclass(frozen=True, eq=False)
class Candidates:
    """Three calibrations of a student, with the same mean prediction on the queries.

    Attributes:
        scale: The inverse temperature of the middle one.
        intercepts: Those of each, shape (len(OCTAVES), num_classes).
        prior: The class frequencies in the statistics, shape (num_classes,).
        previous: The log ratios of observed to expected class sizes in the previous pass, and the
            steps taken against them, each of that shape. Only the server uses them.
    """

    scale: float
    intercepts: Float64Array
    prior: Float64Array
    previous: tuple[Float64Array, Float64Array] | None = None

    @classmethod
    def fit(cls, logits: FloatArray, first: FloatArray, prior: Float64Array) -> Self:
        """Start from the calibration that needs no data: the one closest to student 0.

        Args:
            logits: The student's logits on the queries, shape (num_queries, num_classes).
            first: Student 0's, of the same shape.
            prior: The class frequencies, shape (num_classes,).
        """
        fitted = fit_to_labels(softmax(logits), softmax(first))
        return cls._around(logits, 1 / fitted.temperature, np.array(fitted.intercepts), prior)

    @classmethod
    def _around(
        cls, logits: FloatArray, scale: float, intercepts: Float64Array, prior: Float64Array
    ) -> Self:
        middle = scale * logits + intercepts
        mean = softmax(middle).mean(axis=0)
        factors = 2**OCTAVES
        matched = [f * intercepts + match_prior(softmax(f * middle), mean) for f in factors]
        return cls(scale, np.array(matched), prior / prior.sum())

    def to_json(self) -> str:
        """Serialize for a request."""
        return json.dumps([self.scale, self.intercepts.tolist(), self.prior.tolist()])

    @classmethod
    def from_json(cls, text: object, num_classes: int) -> Self:
        """Invert :meth:`to_json` for untrusted text, or raise ``ArgumentError``."""
        try:
            scale, intercepts, prior = (np.array(v, np.float64) for v in json.loads(str(text)))
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            raise ArgumentError("$key is malformed.", key="candidates") from error
        shapes = (scale.shape, intercepts.shape, prior.shape)
        is_valid = (
            shapes == ((), (len(OCTAVES), num_classes), (num_classes,))
            and all((np.abs(array) <= _MAX_MAGNITUDE).all() for array in (scale, intercepts))
            and prior.min() >= 0
            and abs(prior.sum() - 1) < 1e-6
        )
        if not is_valid:
            raise ArgumentError("$key has invalid shapes or values.", key="candidates")
        return cls(float(scale), intercepts, prior / prior.sum())

    def terms(self, logits: Float64Array, labels: Int64Array) -> Float64Array:
        """Return each sample's residuals and scores, whose L2 norm is at most ``SAMPLE_NORM``.

        A score is the inner product of a candidate's residuals with the middle candidate's
        departure from the prior. It is negative on average if the candidate is overconfident.

        Args:
            logits: The student's finite logits, shape (num_samples, num_classes).
            labels: Class indices, shape (num_samples,).

        Returns:
            Shape (num_samples, num_classes + len(OCTAVES)).
        """
        scales = self.scale * 2 ** OCTAVES[:, None, None]
        probs = softmax(scales * logits + self.intercepts[:, None])
        residuals = np.equal.outer(labels, np.arange(len(self.prior))) - probs
        scores = (residuals * (probs[_MIDDLE] - self.prior)).sum(axis=2)
        return np.hstack([residuals[_MIDDLE], _SCORE_WEIGHT * scores.T])

    def update(
        self,
        logits: FloatArray,
        sums: Float64Array,
        *,
        num_samples: int,
        noise: float,
        is_last: bool,
    ) -> Self:
        """Return candidates around the calibration that the clients' sums point to.

        Args:
            logits: The student's logits on the queries, shape (num_queries, num_classes).
            sums: The noisy sum of :meth:`terms` over all clients.
            num_samples: The declared number of samples in it.
            noise: The standard deviation of the noise in each value.
            is_last: Whether no pass follows. The temperature then stays, since changing it would
                move the rates again.
        """
        residuals, scores = np.split(sums, [len(self.prior)])
        grid = np.linspace(OCTAVES[0], OCTAVES[-1], _NUM_GRID_POINTS)
        errors = np.interp(grid, OCTAVES, scores) / noise
        octave = float(grid @ scipy.special.softmax(-(errors**2 + (grid / OCTAVE_STD) ** 2) / 2))
        if is_last:
            octave = 0.0
        intercepts = np.array([np.interp(octave, OCTAVES, column) for column in self.intercepts.T])

        observed = (num_samples * self.prior).clip(1)
        expected = observed - self._denoise(residuals, noise)
        log_ratios = np.log(observed / expected.clip(np.minimum(observed, noise)))
        steps = log_ratios / self._elasticities(log_ratios)
        moved = self._around(logits, self.scale * 2**octave, intercepts + steps, self.prior)
        if abs(octave) > MAX_SECANT_OCTAVES:
            return moved
        return replace(moved, previous=(log_ratios, steps))

    def apply(self, logits: FloatArray) -> Float64Array:
        """Calibrate logits of shape (num_samples, num_classes) with the middle candidate."""
        return np.asarray(self.scale * logits + self.intercepts[_MIDDLE], np.float64)

    def _elasticities(self, log_ratios: Float64Array) -> Float64Array | float:
        """Estimate them by the secant method. A small step says little, and keeps the default."""
        if self.previous is None:
            return ELASTICITY
        before, steps = self.previous
        secants = ((before - log_ratios) * steps + ELASTICITY) / (steps**2 + 1)
        return np.asarray(secants.clip(*ELASTICITY_RANGE))

    def _denoise(self, residuals: Float64Array, noise: float) -> Float64Array:
        """Shrink residuals by empirical Bayes, so that pure noise changes almost nothing."""
        centered = residuals - residuals.mean()  # Exact ones sum to 0.
        variance = noise**2 * (1 - 1 / len(centered))
        excess = max(centered @ centered - variance * len(centered), 0)
        spreads = np.sqrt(self.prior * (1 - self.prior)) + _TINY
        signal = excess * spreads / spreads.sum()
        return np.asarray(centered * signal / (signal + variance + _TINY))
