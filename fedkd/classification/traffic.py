"""How many bytes a party's answers take, framing included."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedkd.methods import Method
from fedkd.protocol.encoding import encode
from fedkd.protocol.message_size import release_size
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
    sizes = [min(block_rows, rows - start) for start in range(0, rows, block_rows)]
    if masked:
        blocks = (np.zeros((size, labels + 1), np.uint32) for size in sizes)
        return sum(release_bytes({"masked": block}) for block in blocks)
    form = release.encoding, release.top
    return sum(release_bytes(encode(np.zeros((size, labels)), *form)) for size in sizes)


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
        for start in range(0, rows, block_rows):
            size = min(block_rows, rows - start)
            if kind == "embeddings":
                total += release_bytes({"embeddings": np.zeros((size, width + labels), dtype)})
            else:
                block = np.zeros((size, labels, split.subclasses), dtype)
                total += release_bytes({kind: block})
    return total


def release_bytes(arrays: Mapping[str, np.ndarray[Any, Any]]) -> int:
    """Return the bytes of one reply with these arrays."""
    rows = max(len(array) for array in arrays.values())
    release = Release("probabilities", arrays, "0" * 64, "0" * 64, (0, rows))
    return release_size(release, "answer/transfer/party/0-0")
