"""Probabilities in fewer bytes: what is lost, and which bytes are no probabilities."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from fedkd.errors import ReleaseError
from fedkd.protocol.encoding import (
    decode,
    describe_encoding,
    encode,
    max_quantization_error,
    to_storage_format,
)
from fedkd.protocol.release import Release, check_release
from fedkd.scenario.config import Encoding

ROWS, LABELS = 40, 9
PROBS = np.random.default_rng(0).dirichlet(np.full(LABELS, 0.2), ROWS)
FACTS: Any = {"kind": "probabilities", "transfer_id": "t", "label_id": "l", "row_range": (0, ROWS)}


def check(arrays: dict[str, Any]) -> None:
    check_release(Release(arrays=arrays, **FACTS), num_classes=LABELS, **FACTS)


@pytest.mark.parametrize(
    ("encoding", "error"), [("float32", 1e-7), ("float16", 5e-4), ("uint8", 4e-3)]
)
def test_encoded_probabilities_pass_and_decode_within_the_stated_error(
    encoding: Encoding, error: float
) -> None:
    arrays = encode(PROBS, encoding, 4)
    check(arrays)
    assert np.abs(decode(to_storage_format(arrays), LABELS) - PROBS).max() <= error


@pytest.mark.parametrize(
    ("labels", "stated"), [(2, 0.003), (28, 0.0097), (151, 0.022), (1000, 0.061)]
)
def test_bytes_are_off_by_no_more_than_is_stated_once_rows_sum_to_one(
    labels: int, stated: float
) -> None:
    assert f"at most {stated:.2g} off" in describe_encoding("none", "uint8", 4, labels)
    draw = np.random.default_rng(labels)
    random = [draw.dirichlet(np.full(labels, c), 50) for c in (0.01, 0.1, 1.0)]
    # The worst case: one likely label, and all others as far from a code as can be.
    halves = (np.arange(1, 255) + 0.4999) / 255
    rest = np.repeat(halves[(labels - 1) * halves**2 < 1, None] ** 2, labels, axis=1)
    rest[:, 0] = 1 - rest[:, 1:].sum(axis=1)
    probs = np.concatenate([*random, rest])
    decoded = decode(to_storage_format(encode(probs, "uint8", 4)), labels).astype(np.float64)
    errors = np.abs(decoded / decoded.sum(axis=1, keepdims=True) - probs)
    assert 0.7 * stated < errors.max() <= max_quantization_error(labels)


def test_the_largest_labels_are_kept_and_the_others_share_the_rest() -> None:
    arrays = encode(PROBS, "top-k", 4)
    check(arrays)
    decoded = decode(to_storage_format(arrays), LABELS)
    order = np.argsort(-PROBS, axis=1)
    kept, others = (np.take_along_axis(decoded, part, 1) for part in (order[:, :4], order[:, 4:]))
    np.testing.assert_allclose(kept, np.take_along_axis(PROBS, order[:, :4], 1), atol=4e-3)
    np.testing.assert_allclose(others, np.repeat(others[:, :1], LABELS - 4, axis=1))
    np.testing.assert_allclose(decoded.sum(axis=1), 1, atol=2e-2)


def spoilt(encoding: Encoding, name: str, change: Any) -> dict[str, Any]:
    arrays = encode(PROBS, encoding, 4)
    arrays[name] = change(arrays[name])
    return arrays


@pytest.mark.parametrize(
    ("arrays", "reason"),
    [
        (spoilt("uint8", "probs", lambda x: x[:, :-1]), "probs"),
        (spoilt("uint8", "probs", lambda x: x // 2), "decoded sums"),
        (spoilt("uint8", "probs", lambda x: np.full_like(x, 255)), "decoded sums"),
        (spoilt("top-k", "probs", lambda x: np.full_like(x, 255)), "decoded sums"),
        (spoilt("top-k", "probs", lambda x: x.astype(np.float16)), "probs"),
        (spoilt("top-k", "probs", lambda x: x[0, 0]), "probs"),
        (spoilt("top-k", "top", lambda x: x.astype(np.int64)), "top"),
        (spoilt("top-k", "top", lambda x: x * 0), "each once"),
        (spoilt("top-k", "top", lambda x: x + LABELS), "each once"),
        (spoilt("top-k", "top", lambda x: x[:, :2]), "top"),
        (encode(PROBS, "float32", 4) | {"top": np.zeros((ROWS, 4), np.uint16)}, "probs"),
    ],
)
def test_bytes_of_something_else_are_rejected(arrays: dict[str, Any], reason: str) -> None:
    with pytest.raises(ReleaseError, match=reason):
        check(arrays)
