"""Calibrate a student under differential privacy, from a few bounded sums over private samples.

Clipped gradients make a student overconfident, and let it underrate rare classes. The server first
undoes that as far as it can without data, by matching student 0 on the queries. The clients then
report two kinds of sums that are zero in expectation for a calibrated model: the residual of each
class, which corrects the intercepts, and a score at three temperatures, whose root is the right
one. No samples are held out, since noise leaves little overfitting and needs all of them.
"""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from typing import Self

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.calibration.intercepts import match_prior
from fedkd.calibration.scaling import fit_to_labels
from fedkd.errors import ArgumentError

OCTAVES = np.array([-1.0, 0.0, 1.0])  # log₂ of the candidates' scales, relative to the middle one
OCTAVE_STD = 0.5  # Gaussian prior on the right value
SAMPLE_NORM = math.sqrt(3)  # A residual has a squared norm of at most 2, and the scores of 1.
_SCORE_WEIGHT = 1 / (2 * math.sqrt(len(OCTAVES)))  # A score is between −2 and 2.
_MIDDLE = len(OCTAVES) // 2
_NUM_GRID_POINTS = 201
_MAX_MAGNITUDE = 1e6


@dataclass(frozen=True, eq=False)
class Candidates:
    """Three calibrations of a student, with the same mean prediction on the queries.

    Attributes:
        scale: The inverse temperature of the middle one.
        intercepts: Those of each, shape (len(OCTAVES), num_classes).
        prior: That mean prediction, shape (num_classes,).
    """

    scale: float
    intercepts: Float64Array
    prior: Float64Array

    @classmethod
    def fit(cls, logits: FloatArray, first: FloatArray) -> Self:
        """Center them on student 0, given both students' logits, (num_queries, num_classes)."""
        reference = softmax(first)
        scale = 1 / fit_to_labels(softmax(logits), reference).temperature
        prior = reference.mean(axis=0)
        intercepts = [match_prior(softmax(scale * 2**o * logits), prior) for o in OCTAVES]
        return cls(scale, np.array(intercepts), prior)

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

    def calibrate(
        self, logits: FloatArray, sums: Float64Array, *, num_samples: int, noise: float
    ) -> Float64Array:
        """Return the calibrated logits of the queries, shape (num_queries, num_classes).

        Args:
            logits: The student's logits on them, of the same shape.
            sums: The noisy sum of :meth:`terms` over all clients.
            num_samples: The declared number of samples in it.
            noise: The standard deviation of the noise in each value.
        """
        residuals, scores = np.split(sums, [len(self.prior)])
        grid = np.linspace(OCTAVES[0], OCTAVES[-1], _NUM_GRID_POINTS)
        errors = np.interp(grid, OCTAVES, scores) / noise
        octave = grid @ scipy.special.softmax(-(errors**2 + (grid / OCTAVE_STD) ** 2) / 2)
        scaled = self.scale * 2**octave * np.asarray(logits, np.float64)

        # Relative to the class sizes, the variance of the true residuals is about equal for all.
        residuals = (residuals - residuals.mean()) / num_samples
        variance = (noise / num_samples) ** 2
        excess = max((residuals**2).sum() - variance * (len(residuals) - 1), 0)
        weights = self.prior * (1 - self.prior)
        signal = excess * weights / max(weights.sum(), 1e-12)
        prior = self.prior + residuals * signal / (signal + variance * (1 - 1 / len(residuals)))
        return np.asarray(scaled + match_prior(softmax(scaled), prior.clip(self.prior / 10)))

    def middle(self, logits: FloatArray) -> Float64Array:
        """Apply the calibration that needs no data to logits, shape (num_samples, num_classes)."""
        return np.asarray(self.scale * logits + self.intercepts[_MIDDLE], np.float64)
