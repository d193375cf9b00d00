"""The anchored teacher of a small client with a bag of words: one Newton step, in closed form.

The gradient of the pooled loss is the sum of the clients' gradients G_k = X_kᵀ (P_k − Y_k), for
features X, the student's probabilities P and one-hot labels Y. No client has the pooled Hessian,
but the n queries Q resemble the N private samples. Each client therefore takes the step::

    W ← W − (λ I + κ h (N / n) Qᵀ Q)⁻¹ G_k

where h is the student's mean variance p (1 − p) in its likeliest class. As in Böhning (1992), one
matrix serves all classes. It is also the same for all clients, so their steps add up to the pooled
Newton step however the samples are split. A process decomposes it once for all clients and rounds,
and a teacher then costs two products with the features, and two with a thin matrix.

The client applies the matrix, and not the server. A skewed client's raw gradient is mostly a part
that the others cancel. It would saturate the probabilities that carry it, and the server's limits
would measure that part instead of what the client does to the student.
"""

from functools import partial
from typing import Any, TypeGuard

import numpy as np
import torch
from scipy import sparse
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.gradient_steps import count_steps
from fedkd.cache.memory import SizedCache
from fedkd.data.types.base import Inputs
from fedkd.models.base import Classifier
from fedkd.models.bow.classifier import BowClassifier
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.sparse_layer import BIAS_FEATURE
from fedkd.models.bow.tfidf import SparseInputs
from fedkd.models.featurized import ModelInputs
from fedkd.models.training.feature_matrices import multiply, root_mean_square_norm

# Larger clients learn more by L-BFGS, which sees each class's curvature and that of their own
# texts. So does a head on embeddings, whose features are far more correlated.
MAX_MEAN_SAMPLES = 200
PENALTY = 0.25  # λ, times `l2_strength` and the queries' mean squared norm
# κ. The server's default step size halves the step, and a query resembles itself more than any
# private sample. At 0.3, rounds with 77 classes began to oscillate.
CURVATURE = 0.4
# The part of the curvature of a client's mean text that counts. All of it would also silence a
# client with few classes, whose mean is a topic. Without any, rounds on long reviews diverged.
MEAN_CURVATURE = 0.25
MIN_VARIANCE = 0.1  # of h. Private samples may be harder than the queries, or the student uniform.
# Each class is about one direction of large curvature, and a step overshoots in any that is missed.
DIRECTIONS_PER_CLASS = 4
MIN_DIRECTIONS, MAX_DIRECTIONS = 96, 1024
NUM_POWER_ITERATIONS = 2
COLUMNS_PER_PRODUCT = 64  # bounds the arrays that have a row for each feature
MIN_EIGENVALUE = 1e-4  # of the largest. Below it, a step would amplify float32's rounding errors.
MAX_CACHED_FLOATS = 2**24


def takes_one_step(settings: object, mean_samples: float) -> TypeGuard[BagOfWords]:
    """Return whether a round's clients, with so many samples on average, have such teachers.

    All clients decide alike. Otherwise, steps of two sizes would not cancel at the pooled optimum.
    """
    is_linear = isinstance(settings, BagOfWords) and settings.uses_lbfgs
    return is_linear and mean_samples <= MAX_MEAN_SAMPLES


class LinearTeacher:
    """The student after one client's step.

    Args:
        student: A linear bag of words, which is not changed.
        queries: The round's queries.
        private: The client's featurized samples.
        labels: Their class indices, shape (num_samples,).
        share: Their fraction of the samples of all clients in the round.
        l2_strength: The teacher's setting, which restrains the step.

    Attributes:
        logits: The teacher's logits on the queries, shape (num_queries, num_classes).
    """

    def __init__(
        self,
        student: Classifier,
        queries: Inputs,
        private: ModelInputs,
        labels: Int64Array,
        *,
        share: float,
        l2_strength: float,
    ) -> None:
        assert isinstance(student, BowClassifier) and isinstance(private, SparseInputs)
        public, own = (sparse.csr_array(x.matrix) for x in (student.featurize(queries), private))
        weight, bias = student.module.weight.detach(), student.module.bias.detach()
        anchor, logits = (multiply(rows, weight) + bias for rows in (public, own))
        # A hostile student could overflow on one private sample, and a failure would reveal that.
        errors = logits.nan_to_num(0, 0, 0).softmax(dim=1)
        errors[np.arange(len(labels)), labels] -= 1

        rank = min(max(DIRECTIONS_PER_CLASS * len(bias), MIN_DIRECTIONS), MAX_DIRECTIONS)
        curvature = _cached_curvature(public, rank)
        penalty = PENALTY * l2_strength * curvature.norm**2
        mass = CURVATURE * _variance(anchor) * len(labels) / share / len(queries)
        # The missing eigenvalues lie between 0 and the smallest known one, and count as half of it.
        rest = penalty + mass * float(curvature.values[0]) / 2
        factors = (rest / (penalty + mass * curvature.values) - 1) / curvature.values

        # A last column solves for the mean of the client's features, as the others do for G.
        columns = torch.column_stack([-errors, torch.full((len(labels),), 1 / len(labels))])
        gradient = curvature.gradient(own.T, columns)
        # Each solution is a plain step down the gradient, which is cut along the eigenvectors.
        plain = curvature.logits(gradient)
        projected = curvature.vectors.T @ plain
        cuts = factors[:, None] * projected
        changes = plain.addmm_(curvature.images, cuts) / rest
        shifts = (gradient[:, -1] @ gradient + projected[:, -1] @ cuts) / rest  # of its mean logits

        # The client's texts can have more in common than the queries, such as the many function
        # words of long reviews. The curvature that the matrix then lacks along their mean is added
        # by the Sherman-Morrison formula.
        alone = float(own.data @ own.data) / len(labels) ** 2 / rest  # what chance gives the mean
        excess = MEAN_CURVATURE * mass * len(queries) * (float(shifts[-1]) - alone) - 1
        if excess > 0:
            changes -= torch.outer(changes[:, -1], shifts / shifts[-1] * excess / (1 + excess))
        self.logits = anchor + changes[:, :-1]
        count_steps(1)

    def probabilities(self, temperature: float) -> Float64Array:
        """Return the softened probabilities on the queries, shaped like ``logits``."""
        return (self.logits / temperature).softmax(dim=1).double().numpy()


def _variance(logits: Tensor) -> float:
    """Return h. The factor gives the Hessian's largest eigenvalue if the other classes are tied."""
    num_classes = logits.shape[1]
    largest = logits.softmax(dim=1).amax(dim=1).nan_to_num(1)
    variance = float((largest * (1 - largest)).mean()) * num_classes / max(num_classes - 1, 1)
    return max(variance, MIN_VARIANCE)


class QueryCurvature:
    """The leading eigenvectors of Q Qᵀ, by subspace iteration (Halko et al., 2011).

    Q has the queries' features and a constant one. Weights therefore have the shape
    (num_features + 1, num_columns), with a last row for the bias. Nothing is inverted, so
    duplicate and empty queries are harmless, and memory is linear in the number of queries.

    Args:
        features: Shape (num_queries, num_features).
        rank: The largest number of eigenvectors.

    Attributes:
        norm: The root mean square norm of the features.
        constant: The feature whose weight is the bias.
        values: The eigenvalues in increasing order, shape (rank,).
        vectors: Shape (num_queries, rank).
        images: Q Qᵀ times the vectors. They are too rough for the values alone to give this.
    """

    def __init__(self, features: sparse.csr_array, rank: int) -> None:
        self._features = features
        self.norm = root_mean_square_norm([features])
        self.constant = BIAS_FEATURE * self.norm
        num_queries = features.shape[0]
        shape = num_queries, min(rank, num_queries)
        basis = torch.from_numpy(np.random.default_rng(0).standard_normal(shape, np.float32))
        similarities = partial(self._similarities, features.T.tocsr())
        for _ in range(NUM_POWER_ITERATIONS):
            basis = torch.linalg.qr(similarities(basis)).Q
        images = similarities(basis)
        values, rotation = torch.linalg.eigh(basis.T @ images)
        self.values = values.clamp(min=MIN_EIGENVALUE * float(values[-1]))
        self.vectors = basis @ rotation
        self.images = images @ rotation

    @property
    def size(self) -> int:
        """The number of floats that it keeps in memory."""
        return int(2 * self.vectors.numel() + 2 * self._features.nnz)

    def logits(self, weights: Tensor) -> Tensor:
        """Return Q W, shape (num_queries, num_columns)."""
        return multiply(self._features, weights[:-1]) + self.constant * weights[-1]

    def gradient(self, transposed: Any, errors: Tensor) -> Tensor:
        """Return Xᵀ E, for any samples' ``transposed`` features, (num_features, num_samples)."""
        return torch.vstack([multiply(transposed, errors), self.constant * errors.sum(dim=0)])

    def _similarities(self, transposed: sparse.csr_array, columns: Tensor) -> Tensor:
        """Return Q Qᵀ times ``columns``, shape (num_queries, rank)."""
        parts = torch.split(columns, COLUMNS_PER_PRODUCT, dim=1)
        return torch.hstack([self.logits(self.gradient(transposed, x)) for x in parts])


def _fingerprint(features: sparse.csr_array, rank: int) -> tuple[object, ...]:
    """Identify features by one projection, which takes a tenth of the time of hashing them."""
    projection = features @ np.linspace(1, 2, features.shape[1], dtype=np.float32)
    return features.shape, rank, projection.tobytes()


_cached_curvature = SizedCache(QueryCurvature, lambda x: x.size, MAX_CACHED_FLOATS, _fingerprint)
