"""How many bytes a party's answers take, framing included."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedkd._flower.serde import content_bytes
from fedkd.methods import Method
from fedkd.protocol.encoding import encode
from fedkd.protocol.messages import release_content
from fedkd.protocol.release import WIDEST_EMBEDDING, Release
from fedkd.scenario.tables import ReleaseSettings


def answer_bytes(
    release: ReleaseSettings, rows: int, labels: int, block_rows: int, *, masked: bool = False
) -> int:
    """Return the bytes of label probabilities for ``rows`` rows.

    Args:
        release: how they are encoded.
        rows: of the public set.
        labels: number of labels.
        block_rows: most rows of one reply.
        masked: whether they are parts of a secure sum.
    """
    total = 0
    for size, count in _block_sizes(rows, block_rows).items():
        if masked:
            total += count * release_bytes({"masked": np.zeros((size, labels + 1), np.uint32)})
        else:
            arrays = encode(np.zeros((size, labels)), release.encoding, release.top)
            total += count * release_bytes(arrays)
    return total


def follow_up_bytes(
    methods: Sequence[Method],
    release: ReleaseSettings,
    rows: int,
    labels: int,
    block_rows: int,
    *,
    embedding_width: int | None,
) -> int:
    """Return the most bytes of a party's answers to all follow-up questions.

    Args:
        methods: those of the scenario; what several ask alike is answered once.
        release: float32 there is float32 here, and anything else float16.
        rows: of the transfer set.
        labels: number of labels.
        block_rows: most rows of one reply.
        embedding_width: of the party's teacher, None where that is not known.
    """
    width = embedding_width or WIDEST_EMBEDDING
    dtype = np.float32 if release.encoding == "float32" else np.float16
    total = 0
    queries = {(kind, split, m.weights) for m in methods for kind, split in m.planned_follow_ups}
    for kind, split, _ in queries:
        shape = (width + labels,) if kind == "embeddings" else (labels, split.subclasses)
        for size, count in _block_sizes(rows, block_rows).items():
            total += count * release_bytes({kind: np.zeros((size, *shape), dtype)})
    return total


def release_bytes(arrays: Mapping[str, np.ndarray[Any, Any]]) -> int:
    """Return the bytes of one reply with these arrays."""
    rows = max(len(array) for array in arrays.values())
    release = Release("probabilities", arrays, "0" * 64, "0" * 64, (0, rows))
    return content_bytes(release_content(release, "answer/transfer/party/0-0"))


def _block_sizes(rows: int, block_rows: int) -> Counter[int]:
    """Count the blocks of each size, so that each size is serialized only once."""
    return Counter(min(block_rows, rows - start) for start in range(0, rows, block_rows))
