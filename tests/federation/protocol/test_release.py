"""Tests for the server's validation of classification releases."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from fedkd.data.types.storage import fingerprint
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.predictions import MAX_EMBEDDING_DIM
from tests.errors import raises

NUM_SAMPLES, NUM_CLASSES, NUM_SUBCLASSES = 6, 2, 3
SUBCLASS_PROBS = np.full((NUM_SAMPLES, NUM_CLASSES, NUM_SUBCLASSES), 1 / NUM_SUBCLASSES, np.float32)
PROBS = np.full((NUM_SAMPLES, NUM_CLASSES), 1 / NUM_CLASSES, np.float32)
EMBEDDINGS = np.ones((NUM_SAMPLES, 7), np.float16)


def release(kind: Any, **arrays: np.ndarray[Any, Any]) -> Release:
    return Release(kind, arrays, "t", "l", (0, NUM_SAMPLES))


def check(message: Release, kind: Any = None) -> None:
    declared = ARRAY_RELEASES[kind or message.kind]
    sizes = {"num_classes": NUM_CLASSES, "num_subclasses": NUM_SUBCLASSES}
    declared(**sizes).check(message, "t", "l", (0, NUM_SAMPLES))


@pytest.mark.parametrize(
    "valid",
    [
        release("probabilities", probs=PROBS),
        release("probabilities", probs=PROBS.astype(np.float16)),
        release("bias", bias=PROBS[0]),
        release("subclasses", subclasses=SUBCLASS_PROBS),
        release("embeddings", embeddings=EMBEDDINGS, probs=PROBS),
    ],
    ids=lambda message: message.kind,
)
def test_valid_client_reply_is_accepted(valid):
    check(valid)


@pytest.mark.parametrize(
    ("message", "key"),
    [
        (release("probabilities", probs=PROBS * 2), "probs"),
        (release("probabilities", probs=PROBS[:, :1]), "probs.shape"),
        (release("probabilities", probs=PROBS, weights=PROBS), "arrays"),
        (release("probabilities", top=PROBS), "arrays"),
        (release("probabilities", probs=np.uint8(3)), "probs.shape"),
        (release("bias", bias=PROBS), "bias.shape"),
        (release("subclasses", subclasses=SUBCLASS_PROBS[:, :, :2]), "subclasses.shape"),
        (release("subclasses", subclasses=SUBCLASS_PROBS[:4]), "subclasses.shape"),
        (release("subclasses", subclasses=SUBCLASS_PROBS * 2), "subclasses"),
        (release("subclasses", subclasses=SUBCLASS_PROBS.astype(np.float64)), "subclasses.dtype"),
        (release("subclasses", scores=SUBCLASS_PROBS), "arrays"),
        (release("subclasses", subclasses=SUBCLASS_PROBS * np.inf), "subclasses"),
        (release("subclasses", subclasses=SUBCLASS_PROBS * np.nan), "subclasses"),
        (release("embeddings", embeddings=EMBEDDINGS * np.inf, probs=PROBS), "embeddings"),
        (release("embeddings", embeddings=SUBCLASS_PROBS, probs=PROBS), "embeddings.shape"),
        (release("embeddings", embeddings=EMBEDDINGS), "arrays"),
        (
            release(
                "embeddings",
                embeddings=np.ones((NUM_SAMPLES, MAX_EMBEDDING_DIM + 1), "f2"),
                probs=PROBS,
            ),
            "embeddings.shape",
        ),
    ],
)
def test_client_reply_with_invalid_arrays_is_rejected(message, key):
    with raises(ReleaseError, key=key):
        check(message)


@pytest.mark.parametrize(
    ("change", "key"),
    [
        ({"schema": 99}, "schema"),
        ({"transfer_id": "other"}, "transfer_id"),
        ({"label_id": "other"}, "label_id"),
        ({"row_range": (1, NUM_SAMPLES + 1)}, "row_range"),
    ],
)
def test_client_reply_with_mismatched_header_is_rejected(change, key):
    with raises(ReleaseError, key=key):
        check(replace(release("probabilities", probs=PROBS), **change))
    with raises(ReleaseError, key="kind"):
        check(release("probabilities", probs=PROBS), kind="subclasses")


def test_fingerprint_depends_on_order_and_string_boundaries():
    lists = (["a", "b"], ["b", "a"], ["ab"], ["ab", ""], [])
    assert len({fingerprint(texts) for texts in lists}) == len(lists)
