"""Estimate a client's upload in bytes as its ledger counts it: with framing, before compression."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np

from fedkd.app.scenario.config import Scenario
from fedkd.data.federation import Federation
from fedkd.federation._flower.serde import content_bytes
from fedkd.federation.protocol.config import ReleaseConfig
from fedkd.federation.protocol.encoding import encode, value_dtype
from fedkd.federation.protocol.messages import release_content
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.predictions import (
    MAX_EMBEDDING_DIM,
    MaskedPredictions,
    Probabilities,
)
from fedkd.federation.releases.steps import StepRelease, Sums
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods import parse_methods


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
            total += count * release_bytes(MaskedPredictions(width=num_classes + 1).zeros(size))
        else:
            arrays = encode(np.zeros((size, num_classes)), release.encoding, release.top_k)
            total += count * release_bytes(arrays)
    return total


def step_bytes(scenario: Scenario, release: StepRelease | None, num_classes: int) -> int:
    """Return the upload size of one client's release in a step, in bytes."""
    masked = scenario.plan.privacy.secure_aggregation
    if release is None:
        return 0
    if masked:
        width = release.num_values if isinstance(release, Sums) else num_classes
        chunks = _chunk_sizes(len(release.rows), scenario.run.chunk_size).elements()
        return sum(release_bytes(MaskedPredictions(width=width).zeros(size)) for size in chunks)
    if isinstance(release, Sums):
        shapes = release.shapes.items()
        return release_bytes({name: np.zeros(shape or 1, np.int64) for name, shape in shapes})
    return prediction_bytes(
        scenario.release, len(release.rows), num_classes, scenario.run.chunk_size
    )


def instance_weight_bytes(num_samples: int, num_classes: int, chunk_size: int) -> int:
    """Return the bytes that open-set odds and class frequencies add to the predictions."""
    total = 0
    for size, count in _chunk_sizes(num_samples, chunk_size).items():
        arrays = Probabilities(num_classes=num_classes).zeros(size)
        arrays["class_prior"] = arrays["class_prior"].astype(np.float32)
        total += count * (release_bytes(arrays) - release_bytes({"probs": arrays["probs"]}))
    return total


def distinct_follow_ups(scenario: Scenario) -> set[tuple[str, SubclassConfig, str]]:
    """Return the kind, settings and weighting of each embedding or LELP request to a client."""
    if scenario.plan.shares_budget:  # The server computes them from its student.
        return set()
    methods = parse_methods(scenario.method)
    return {(kind, split, m.weights) for m in methods for kind, split in m.requirements.follow_ups}


def follow_up_bytes(scenario: Scenario, data: Federation, feature_dim: int | None) -> int:
    """Bound the bytes a client uploads as LELP pseudo-subclass probabilities and embeddings.

    ``feature_dim`` is the teacher's embedding dimension. If None, the protocol's limit is assumed.
    """
    width = feature_dim or MAX_EMBEDDING_DIM
    dtype = value_dtype(scenario.release.encoding)
    num_classes = len(data.class_names)
    total = 0
    for kind, split, _ in distinct_follow_ups(scenario):
        declared = ARRAY_RELEASES[kind](
            num_classes=num_classes, num_subclasses=split.subclasses, dim=width
        )
        for size, count in _chunk_sizes(len(data.transfer), scenario.run.chunk_size).items():
            total += count * release_bytes(declared.zeros(size, dtype))
    return total


def release_bytes(arrays: Mapping[str, np.ndarray[Any, Any]]) -> int:
    """Return the serialized size of a reply that contains ``arrays``.

    Args:
        arrays: The reply's arrays by name, each of shape (num_samples, ...).
    """
    num_samples = max(len(array) for array in arrays.values())
    release = Release("probabilities", arrays, "0" * 64, "0" * 64, (0, num_samples))
    return content_bytes(release_content(release, "predict/transfer/client/0-0"))


def _chunk_sizes(num_samples: int, chunk_size: int) -> Counter[int]:
    """Split ``num_samples`` into upload chunks and return the number of chunks of each size."""
    return Counter(
        min(chunk_size, num_samples - start) for start in range(0, num_samples, chunk_size)
    )
