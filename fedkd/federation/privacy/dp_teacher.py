"""Anchored teachers with differential privacy: one noisy gradient of the student's output layer.

A teacher is the student with a change Δ in its output layer, and minimizes::

    anchor(Δ)  −  ⟨G + noise, Δ⟩  +  ridge(Δ)

G is the sum of the client's clipped per-sample gradients, and the only use of its data. The anchor
is the second-order expansion of the loss on the queries. Everything but G is public, so the teacher
is post-processing of one Gaussian release. Only its probabilities leave the client.

A sample's gradient of a linear layer is the outer product of its features and its residual, whose
norm is the product of theirs. So Opacus is not needed to clip it, and would store all of them.

Proof of the sensitivity. Features are scaled to the norm 1, and residuals to at most 1, each
sample on its own. This holds for any student and any queries, since values that are not finite
become 0 first. A person's weights sum to 1. Rounding the sum moves each value by at most 1/2.
"""

from __future__ import annotations

import math
from contextlib import nullcontext
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import torch

from fedkd._utils.arrays import Float64Array, FloatArray, Int64Array, softmax
from fedkd.aggregation.anchored import ANCHOR_TEMPERATURE
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.public_features import (
    NUM_LATENT_FEATURES,
    latent_basis,
    sample_features,
)
from fedkd.models.base import Classifier
from fedkd.models.head import capture_inputs, output_layer
from fedkd.models.rowwise import RowwiseLinear
from fedkd.models.shallow import DenseClassifier
from fedkd.models.training.trainer import evaluating
from fedkd.pipeline.private_rounds import TEACHER_STEP

# Most residuals are far below their maximum of √2, and would otherwise drown in the noise.
RESIDUAL_NORM = 0.35
LOGIT_ERROR_STD = 2.0  # Gaussian prior on the student's error, from which the ridge follows
WHITENING_RIDGE = 0.5  # relative to the mean eigenvalue of the queries' covariance
BIAS_FEATURE = 0.3  # relative to the typical norm of a query's whitened features
UNITS = 2**20  # per clipping norm, in the integers that get the noise
_BATCH_SIZE = 256
_MAX_MAGNITUDE = 1e9
_TINY = 1e-12


class Outputs(NamedTuple):
    """What a student computes for some samples. All values are finite.

    Attributes:
        features: The inputs of its output layer, shape (num_samples, dim).
        logits: Its outputs, shape (num_samples, num_classes).
    """

    features: Float64Array
    logits: Float64Array


def student_outputs(
    student: Classifier, samples: Any, queries: Any, *, is_private: bool = True
) -> Outputs:
    """Run an untrusted student, so that no sample affects another's outputs or causes an error.

    Args:
        student: The round's student.
        samples: The samples to run it on.
        queries: The round's queries. A linear bag of words has no hidden layer, so its features are
            its inputs in their principal directions.
        is_private: Whether that includes rounding errors; see :mod:`fedkd.models.rowwise`.
    """
    assert isinstance(student, DenseClassifier), "the plan rules out other students"
    network = student.as_dense()
    layer = output_layer(student.module)
    basis = None
    if layer is None:
        basis = latent_basis(
            sample_features(network, student.featurize(queries)), NUM_LATENT_FEATURES
        )
    inputs = student.featurize(samples)
    count = len(inputs)
    last = network.layers[-1]
    assert isinstance(last, torch.nn.Linear)
    features = np.empty((count, last.in_features if basis is None else basis.shape[1]))
    logits = np.empty((count, student.num_classes))
    rounding = RowwiseLinear() if is_private else nullcontext()
    with evaluating(student), rounding, capture_inputs(layer or torch.nn.Identity()) as captured:
        for start in range(0, count, _BATCH_SIZE):
            rows = np.arange(start, min(start + _BATCH_SIZE, count))
            logits[rows] = student.logits(inputs, rows).numpy()
            hidden = captured.pop() if basis is None else network.features(inputs, rows) @ basis
            features[rows] = hidden.numpy()
    return Outputs(_finite(features), _finite(logits))


def _finite(values: FloatArray) -> Float64Array:
    cleaned = np.nan_to_num(values, nan=0, posinf=0, neginf=0)
    return np.asarray(np.clip(cleaned, -_MAX_MAGNITUDE, _MAX_MAGNITUDE, dtype=np.float64))


@dataclass(frozen=True, eq=False)
class Anchor:
    """The public part of a round, in whose coordinates a client's gradient gets its noise.

    The features are whitened with the queries' covariance. Noise is then cheapest, because every
    direction matters about equally to the predictions.

    Attributes:
        queries: The student's outputs on the round's queries.

    Example:
        >>> features = np.random.default_rng(0).normal(size=(500, 2))
        >>> undecided = Outputs(features, np.zeros((500, 2)))
        >>> anchor = Anchor(undecided)
        >>> gradient = anchor.gradient(undecided, (features[:, 0] > 0).astype(int), np.ones(500))
        >>> probs = anchor.teach(gradient, total_samples=500, total_noise=1.0, index=1)
        >>> bool((probs.argmax(axis=1) == (features[:, 0] > 0)).mean() > 0.9)
        True
    """

    queries: Outputs

    def noise(self, noise_multiplier: float) -> NoiseShare:
        """Return the noise for the result of :meth:`gradient`. No other client adds a share."""
        num_values = self._whitened.shape[1] * self.queries.logits.shape[1]
        # The last unit covers the floating-point errors of the sum.
        return NoiseShare(noise_multiplier, UNITS + math.sqrt(num_values) + 1)

    def gradient(self, private: Outputs, labels: Int64Array, weights: Float64Array) -> Int64Array:
        """Sum the clipped negative gradients of the cross-entropy, before noise.

        Args:
            private: The student's outputs on the private samples.
            labels: Their class indices, shape (num_samples,).
            weights: Their weights, shape (num_samples,), which sum to 1 for each privacy unit.

        Returns:
            Integers in :data:`UNITS`, shape (dim + 1, num_classes).
        """
        features = self._whiten(private.features)
        features /= np.linalg.norm(features, axis=1, keepdims=True)
        one_hot = np.equal.outer(labels, np.arange(private.logits.shape[1]))
        residuals = one_hot - softmax(private.logits)
        residuals /= np.linalg.norm(residuals, axis=1, keepdims=True).clip(RESIDUAL_NORM)
        return np.rint(UNITS * features.T @ (weights[:, None] * residuals)).astype(np.int64)

    def teach(
        self, gradient: Int64Array, *, total_samples: int, total_noise: float, index: int
    ) -> Float64Array:
        """Return the teacher's probabilities on the queries, at ``ANCHOR_TEMPERATURE``.

        Each direction has the curvature h and gets the gain h / (t h² + s²/τ²) of a Kalman filter,
        after t rounds with the noise s and for a prior variance τ². This is Newton's step without
        noise, and vanishes as the noise grows. It is linear, so the clients' steps add up.

        Args:
            gradient: The result of :meth:`gradient` with its noise, shape (..., dim + 1, classes).
            total_samples: The declared size of all clients together.
            total_noise: The noise multiplier of the sum of their gradients.
            index: The round t, from 1.

        Returns:
            Probabilities of shape (..., num_queries, num_classes).
        """
        logits = self.queries.logits
        probs = softmax(logits, ANCHOR_TEMPERATURE)
        class_curvature = (probs * (1 - probs)).sum(axis=1).mean() / max(probs.shape[1] - 1, 1)
        variances = np.square(self._whitened).mean(axis=0)
        curvature = total_samples * variances * class_curvature / RESIDUAL_NORM
        ridge = total_noise**2 * variances.sum() / LOGIT_ERROR_STD**2
        gains = curvature / (index * curvature**2 + ridge + _TINY)
        change = self._whitened @ (gains[:, None] * gradient / UNITS)
        return softmax(logits + TEACHER_STEP * change, ANCHOR_TEMPERATURE)

    @cached_property
    def _projection(self) -> tuple[Float64Array, Float64Array]:
        """The queries' mean, and the map that gives them a mean squared norm of 1."""
        features = self.queries.features
        mean = features.mean(axis=0)
        centered = features - mean
        values, vectors = np.linalg.eigh(centered.T @ centered / len(centered))
        values = values.clip(0)
        damped = values + WHITENING_RIDGE * values.mean() + _TINY
        return mean, vectors / np.sqrt(damped * max((values / damped).sum(), _TINY))

    @cached_property
    def _whitened(self) -> Float64Array:
        return self._whiten(self.queries.features)

    def _whiten(self, features: Float64Array) -> Float64Array:
        mean, matrix = self._projection
        return np.insert((features - mean) @ matrix, 0, BIAS_FEATURE, axis=1)
