"""Requests for teachers' LELP pseudo-subclasses or embeddings, sent after prediction averaging.

Such a *follow-up query* is the second request to a teacher. The server builds a
:class:`FollowUpQuery` from the teachers' mean prediction (the *consensus*), and each client answers
it with :func:`follow_up_response`. :mod:`fedkd.methods.lelp` explains pseudo-subclasses.
"""

import hashlib
import json
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float16Array, Float64Array, FloatArray
from fedkd._utils.seeds import derive_seed
from fedkd.losses.subclass.assignment import (
    SubclassConfig,
    project_embeddings,
    subclass_conditionals,
)

FollowUpKind = Literal["subclasses", "embeddings"]


@dataclass(frozen=True)
class FollowUpQuery:
    """A request for teacher embeddings or LELP pseudo-subclass probabilities on the transfer set.

    Attributes:
        kind: Whether to release subclass probabilities or embeddings.
        split: Subclass settings.
        membership: Soft class assignments, shape (num_samples, num_classes). They are the
            consensus, so that all teachers split the same groups of samples.
    """

    kind: FollowUpKind
    split: SubclassConfig
    membership: Float16Array

    @property
    def name(self) -> str:
        """ID of this request for embeddings or LELP pseudo-subclasses: its kind and a hash."""
        return query_name(self.kind, self.split, self.membership)


def follow_up_response(
    query: FollowUpQuery, embeddings: FloatArray, head: FloatArray | None, teacher: str, seed: int
) -> Float64Array:
    """Compute the pseudo-subclass probabilities or embeddings that a query asks for.

    Args:
        query: The server's request.
        embeddings: The teacher's transfer set embeddings, shape (num_samples, dim).
        head: Weights of its last layer, shape (num_classes, dim), or None to skip the null-space
            projection.
        teacher: The teacher's name, which seeds its rotation of the subclass axes.
        seed: Run seed.

    Returns:
        Shape (num_samples, num_classes, num_subclasses), or (num_samples, dim) for embeddings.
    """
    split = replace(query.split, seed=derive_seed(seed, "", 0, "subclasses"))
    if head is None or query.kind == "embeddings":  # Embeddings are released in full.
        head = np.zeros((0, embeddings.shape[1]))
    if query.kind == "embeddings":
        return project_embeddings(embeddings, head, split)
    membership = query.membership.astype(np.float64)
    return subclass_conditionals(embeddings, head, membership, split, teacher)


def describe_query(kind: str, split: SubclassConfig, num_samples: int) -> str:
    """Describe released LELP pseudo-subclasses or embeddings for a client's privacy ledger."""
    if kind == "embeddings":
        return kind
    return f"{split.subclasses} {kind}, fitted on {num_samples} public samples ({split.splitter})"


def query_name(kind: str, split: SubclassConfig, membership: Float16Array) -> str:
    """Return the storage key of a request for teacher embeddings or LELP pseudo-subclasses.

    Args:
        kind: The kind of release to request.
        split: How classes are split into subclasses.
        membership: Soft class labels of the transfer set, shape (num_samples, num_classes).
    """
    hasher = hashlib.sha256(json.dumps(split.to_fields(), sort_keys=True).encode())
    hasher.update(np.ascontiguousarray(membership, np.float16).tobytes())
    return f"{kind}-{hasher.hexdigest()[:12]}"
