"""Combine a parent's linear head with a job's, where both read the same frozen features.

Distillation would only know their odds at synthetic embeddings, which under DP are mostly noise. A
head is an array of shape (num_classes, dim + 1), whose last column is the bias.
"""

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.generators.discriminant import normalize
from fedkd.models import Classifier
from fedkd.models.combined import CombinedClassifier
from fedkd.models.frozen_features import Head

# Of a new class's weights to an old one's, since stand-ins understate how far real texts lean
# toward it. Chosen with MiniLM on AG News, Banking77, M10 and Snips.
NEW_CLASS_SCALE = 0.7


def read_head(parent: Classifier) -> Float64Array | None:
    """Return a linear head, or None. A combined student's reads unit embeddings."""
    module, scale = parent.module, 1.0
    if isinstance(parent, CombinedClassifier):
        module, scale = parent.head.module, parent.encoder.embedding_dim**0.5
    if not isinstance(module, Head) or len(module.hidden):
        return None
    weight, bias = (tensor.numpy(force=True) for tensor in (module.out.weight, module.out.bias))
    return np.column_stack([scale * weight, bias]).astype(np.float64)


def pool_heads(
    job: Float64Array, parent: Float64Array, old: Int64Array, weights: Float64Array
) -> Float64Array:
    """Return the job's head, averaged with the parent's class by class.

    Args:
        job: The job's head.
        parent: The parent's head.
        old: The new index of each of the parent's classes, shape (num_old_classes,).
        weights: The parent's weight in each of them, of the same shape.
    """
    # Each is relative to the mean of its own samples. The classes that both have align them.
    offset = np.average(parent - job[old], axis=0, weights=weights * (1 - weights))
    pooled = job.copy()
    pooled[old] += weights[:, None] * (parent - offset - job[old])
    return pooled


def extend_head(
    job: Float64Array,
    parent: Float64Array,
    old: Int64Array,
    *,
    center: Float64Array,
    log_odds: Float64Array,
) -> Float64Array:
    """Return the parent's head with the new classes of a job whose old rows are all stand-ins.

    Stand-ins share the noise in their mean, and votes learn to call everything without that noise
    a new class, including real texts of the old ones. So only the rest of each new direction is
    kept. It takes its length and intercept from the old classes, which real texts have set.

    Args:
        job: The job's head.
        parent: The parent's head.
        old: The new index of each of the parent's classes, shape (num_old_classes,).
        center: The stand-ins' mean features, shape (dim,).
        log_odds: Of each class's size to a typical old one's, shape (num_classes,).
    """
    weights = (job - job[old].mean(axis=0))[:, :-1]
    axis = normalize(center)
    directions = normalize(weights - np.outer(weights @ axis, axis))
    parent = parent - parent.mean(axis=0)
    length = NEW_CLASS_SCALE * np.linalg.norm(parent[:, :-1], axis=1).mean()
    head = np.column_stack([length * directions, log_odds])
    head[old] = parent
    return head
