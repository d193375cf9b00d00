"""Estimate a client's upload in bytes as its ledger counts it: with framing, before compression."""

import math
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

from fedkd.federation.plan import Plan
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.protocol.config import ReleaseConfig
from fedkd.federation.protocol.encoding import encode, value_dtype
from fedkd.federation.protocol.release import Release
from fedkd.federation.protocol.wire_sizes import reply_bytes
from fedkd.federation.releases import EVALUATION
from fedkd.federation.releases.predictions import (
    MAX_EMBEDDING_DIM,
    MaskedPredictions,
    Probabilities,
)
from fedkd.federation.releases.statistic import Shapes
from fedkd.federation.releases.steps import EncodedSums, Outputs, Predictions, StatisticSums, Sums
from fedkd.federation.step import Step
from fedkd.metrics.additive import sum_shapes


@dataclass(frozen=True)
class Uploads:
    """All that the size of a client's releases depends on, besides their steps.

    Attributes:
        plan: The run.
        policy: The client's policy.
        num_classes: The number of classes.
        feature_dim: The width of its teacher's embeddings, or None for the protocol's limit.
        statistic_bytes: The sizes of the statistics that depend on the server's parameters.
    """

    plan: Plan
    policy: PrivacyPolicy
    num_classes: int
    feature_dim: int | None
    statistic_bytes: Mapping[str, int]

    def step_bytes(self, step: Step) -> int:
        """Return the size of the replies with a step's arrays. Unknown statistics count as 0."""
        release = step.release
        if isinstance(release, StatisticSums):
            if step.name == EVALUATION:
                return self._sums_bytes(sum_shapes(self.num_classes))
            return self.statistic_bytes.get(step.name, 0)
        if isinstance(release, Sums):
            return self._sums_bytes(release.shapes, EncodedSums(name=step.name, sums=release).dtype)
        if isinstance(release, Outputs):
            return self._output_bytes(release)
        if not step.num_queries:
            return 0
        plan = self.plan
        masked = plan.privacy.secure_aggregation
        width = release.width if isinstance(release, Predictions) else None
        shape = step.num_queries, width or self.num_classes, plan.requests.chunk_size
        total = prediction_bytes(plan.release, *shape, masked=masked)
        has_weights = plan.instance_weights and self.policy.permits_instance_weights
        if step.on_teacher and has_weights and not masked:
            total += instance_weight_bytes(*shape)
        return total

    def _sums_bytes(self, shapes: Shapes, dtype: str = "int64") -> int:
        if self.plan.privacy.secure_aggregation:
            width = sum(map(math.prod, shapes.values()))
            return release_bytes(MaskedPredictions(width=width).zeros(1))
        return release_bytes({name: np.zeros(shape or 1, dtype) for name, shape in shapes.items()})

    def _output_bytes(self, release: Outputs) -> int:
        sizes = {"dim": self.feature_dim or MAX_EMBEDDING_DIM, **release.declared.sizes}
        declared = type(release.declared)(**sizes)
        if not release.is_chunked:
            return release_bytes(declared.zeros(1, "float32"))
        dtype = value_dtype(self.plan.release.encoding)
        chunks = _chunk_sizes(len(release.rows), self.plan.requests.chunk_size).items()
        return sum(count * release_bytes(declared.zeros(size, dtype)) for size, count in chunks)


@lru_cache(maxsize=64)  # Most clients and rounds have the same sizes.
def prediction_bytes(
    release: ReleaseConfig,
    num_samples: int,
    num_classes: int,
    chunk_size: int,
    *,
    masked: bool = False,
) -> int:
    """Return the upload size of one client's class probabilities, in bytes.

    Args:
        release: The scenario's ``[release]`` table, which selects the encoding.
        num_samples: Number of predicted samples.
        num_classes: Number of classes.
        chunk_size: Maximum number of samples per reply.
        masked: Whether they are masked for secure aggregation, which overrides the encoding.
    """
    total = 0
    for size, count in _chunk_sizes(num_samples, chunk_size).items():
        if masked:
            total += count * release_bytes(MaskedPredictions(width=num_classes + 2).zeros(size))
        else:
            arrays = encode(np.zeros((size, num_classes)), release.encoding, release.top_k)
            total += count * release_bytes(arrays)
    return total


@lru_cache(maxsize=64)
def instance_weight_bytes(num_samples: int, num_classes: int, chunk_size: int) -> int:
    """Return the bytes that open-set odds and class frequencies add to the predictions."""
    total = 0
    for size, count in _chunk_sizes(num_samples, chunk_size).items():
        arrays = Probabilities(num_classes=num_classes).zeros(size)
        del arrays["classes"], arrays["nesting"]  # The frequencies take their place.
        arrays["class_prior"] = arrays["class_prior"].astype(np.float32)
        total += count * (release_bytes(arrays) - release_bytes({"probs": arrays["probs"]}))
    return total


def release_bytes(arrays: Mapping[str, np.ndarray[Any, Any]]) -> int:
    """Return the serialized size of a reply that contains ``arrays``.

    Args:
        arrays: The reply's arrays by name, each of shape (num_samples, ...).
    """
    num_samples = max(len(array) for array in arrays.values())
    release = Release("probabilities", arrays, "0" * 64, "0" * 64, (0, num_samples))
    return reply_bytes(release, "predict/transfer/client/0-0")


def _chunk_sizes(num_samples: int, chunk_size: int) -> Counter[int]:
    """Split ``num_samples`` into upload chunks and return the number of chunks of each size."""
    return Counter(
        min(chunk_size, num_samples - start) for start in range(0, num_samples, chunk_size)
    )
