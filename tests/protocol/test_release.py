"""What a release must be, kind by kind, and what is rejected with which reason."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from fedkd.errors import ReleaseError
from fedkd.protocol.release import MAX_EMBEDDING_DIM, Release, check_release, fingerprint

ROWS, LABELS, COLUMNS = 6, 2, 3
FINE = np.full((ROWS, LABELS, COLUMNS), 1 / COLUMNS, np.float32)
PROBS = np.full((ROWS, LABELS), 1 / LABELS, np.float32)
EMBEDDINGS = np.ones((ROWS, 7), np.float16)


def release(kind: Any, **arrays: np.ndarray[Any, Any]) -> Release:
    return Release(kind, arrays, "t", "l", (0, ROWS))


def check(given: Release, kind: Any = None) -> None:
    check_release(
        given,
        kind=kind or given.kind,
        transfer_id="t",
        label_id="l",
        row_range=(0, ROWS),
        num_classes=LABELS,
        columns=COLUMNS,
    )


@pytest.mark.parametrize(
    "honest",
    [
        release("probabilities", probs=PROBS),
        release("probabilities", probs=PROBS.astype(np.float16)),
        release("statistic", bias=PROBS[0]),
        release("subclasses", subclasses=FINE),
        release("embeddings", embeddings=EMBEDDINGS, probs=PROBS),
        release("masked", masked=np.full((ROWS, LABELS + 1), 2**32 - 1, np.uint32)),
    ],
    ids=lambda given: given.kind,
)
def test_honest_releases_pass(honest):
    check(honest)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        (release("probabilities", probs=PROBS * 2), "simplex"),
        (release("probabilities", probs=PROBS[:, :1]), "shape"),
        (release("probabilities", probs=PROBS, weights=PROBS), "arrays"),
        (release("probabilities", top=PROBS), "arrays"),
        (release("probabilities", probs=np.uint8(3)), "probs"),
        (release("statistic", bias=PROBS), "shape"),
        (release("subclasses", subclasses=FINE[:, :, :2]), "shape"),
        (release("subclasses", subclasses=FINE[:4]), "shape"),
        (release("subclasses", subclasses=FINE * 2), "simplex"),
        (release("subclasses", subclasses=FINE.astype(np.float64)), "dtype"),
        (release("subclasses", scores=FINE), "arrays"),
        (release("subclasses", subclasses=FINE * np.inf), "non-finite"),
        (release("subclasses", subclasses=FINE[:, :, :2]), "shape"),
        (release("embeddings", embeddings=FINE, probs=PROBS), "shape"),
        (release("embeddings", embeddings=EMBEDDINGS), "arrays"),
        (
            release(
                "embeddings", embeddings=np.ones((ROWS, MAX_EMBEDDING_DIM + 1), "f2"), probs=PROBS
            ),
            "shape",
        ),
        (release("masked", masked=PROBS), "dtype"),
        (release("masked", masked=np.zeros((ROWS, LABELS), np.uint32)), "shape"),
    ],
)
def test_other_arrays_are_rejected(given, reason):
    with pytest.raises(ReleaseError, match=reason):
        check(given)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"schema": 99}, "schema"),
        ({"transfer_id": "other"}, "transfer_id"),
        ({"label_id": "other"}, "label_id"),
        ({"row_range": (1, ROWS + 1)}, "row_range"),
    ],
)
def test_an_answer_to_something_else_is_rejected(change, reason):
    with pytest.raises(ReleaseError, match=f"Expected {reason}="):
        check(replace(release("probabilities", probs=PROBS), **change))
    with pytest.raises(ReleaseError, match="Expected kind="):
        check(release("probabilities", probs=PROBS), kind="subclasses")


def test_fingerprints_tell_order_and_borders_of_texts():
    lists = (["a", "b"], ["b", "a"], ["ab"], ["ab", ""], [])
    assert len({fingerprint(texts) for texts in lists}) == len(lists)
