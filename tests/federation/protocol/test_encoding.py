"""Tests for the quantized and top-k encodings of class probabilities."""

from typing import Any

import numpy as np
import pytest

from fedkd.errors import ReleaseError
from fedkd.federation.protocol.config import Encoding
from fedkd.federation.protocol.encoding import (
    decode,
    describe_encoding,
    encode,
    max_quantization_error,
    to_storage_format,
)
from fedkd.federation.protocol.release import Release
from fedkd.federation.releases.predictions import Probabilities
from tests.errors import raises

NUM_SAMPLES, NUM_CLASSES = 40, 9
PROBS = np.random.default_rng(0).dirichlet(np.full(NUM_CLASSES, 0.2), NUM_SAMPLES)
HEADER: Any = {
    "kind": "probabilities",
    "transfer_id": "t",
    "label_id": "l",
    "row_range": (0, NUM_SAMPLES),
}


def check(arrays: dict[str, Any]) -> None:
    release = Release(arrays=arrays, **HEADER)
    Probabilities(num_classes=NUM_CLASSES).check(release, "t", "l", (0, NUM_SAMPLES))


@pytest.mark.parametrize(
    ("encoding", "error"), [("float32", 1e-7), ("float16", 5e-4), ("uint8", 4e-3)]
)
def test_probability_encoding_round_trip_is_accurate(encoding: Encoding, error: float) -> None:
    arrays = encode(PROBS, encoding, 4)
    check(arrays)
    assert np.abs(decode(to_storage_format(arrays), NUM_CLASSES) - PROBS).max() <= error


@pytest.mark.parametrize(
    ("num_classes", "bound"), [(2, 0.003), (28, 0.0097), (151, 0.022), (1000, 0.061)]
)
def test_uint8_error_bound_is_valid_and_tight(num_classes: int, bound: float) -> None:
    assert f"{bound:.2g}" in describe_encoding("none", "uint8", 4, num_classes)
    rng = np.random.default_rng(num_classes)
    random = [rng.dirichlet(np.full(num_classes, c), 50) for c in (0.01, 0.1, 1.0)]
    # Worst case: one dominant class, and all others halfway between two quantization levels.
    midpoints = (np.arange(1, 255) + 0.4999) / 255
    rest = np.repeat(
        midpoints[(num_classes - 1) * midpoints**2 < 1, None] ** 2, num_classes, axis=1
    )
    rest[:, 0] = 1 - rest[:, 1:].sum(axis=1)
    probs = np.concatenate([*random, rest])
    decoded = decode(to_storage_format(encode(probs, "uint8", 4)), num_classes).astype(np.float64)
    errors = np.abs(decoded / decoded.sum(axis=1, keepdims=True) - probs)
    assert 0.7 * bound < errors.max() <= max_quantization_error(num_classes)


def test_top_k_encoding_spreads_remaining_mass_uniformly() -> None:
    arrays = encode(PROBS, "top-k", 4)
    check(arrays)
    decoded = decode(to_storage_format(arrays), NUM_CLASSES)
    order = np.argsort(-PROBS, axis=1)
    top, others = (np.take_along_axis(decoded, part, 1) for part in (order[:, :4], order[:, 4:]))
    np.testing.assert_allclose(top, np.take_along_axis(PROBS, order[:, :4], 1), atol=4e-3)
    np.testing.assert_allclose(others, np.repeat(others[:, :1], NUM_CLASSES - 4, axis=1))
    np.testing.assert_allclose(decoded.sum(axis=1), 1, atol=2e-2)


def corrupted(encoding: Encoding, name: str, change: Any) -> dict[str, Any]:
    arrays = encode(PROBS, encoding, 4)
    arrays[name] = change(arrays[name])
    return arrays


@pytest.mark.parametrize(
    ("arrays", "key"),
    [
        (corrupted("uint8", "probs", lambda x: x[:, :-1]), "probs.shape"),
        (corrupted("uint8", "probs", lambda x: x // 2), "probs"),
        (corrupted("uint8", "probs", lambda x: np.full_like(x, 255)), "probs"),
        (corrupted("top-k", "probs", lambda x: np.full_like(x, 255)), "probs"),
        (corrupted("top-k", "probs", lambda x: x.astype(np.float16)), "probs.dtype"),
        (corrupted("top-k", "probs", lambda x: x[0, 0]), "probs.shape"),
        (corrupted("top-k", "top", lambda x: x.astype(np.int64)), "top.dtype"),
        (corrupted("top-k", "top", lambda x: x * 0), "top"),
        (corrupted("top-k", "top", lambda x: x + NUM_CLASSES), "top"),
        (corrupted("top-k", "top", lambda x: x[:, :2]), "top.shape"),
        (
            encode(PROBS, "float32", 4) | {"top": np.zeros((NUM_SAMPLES, 4), np.uint16)},
            "probs.dtype",
        ),
    ],
)
def test_malformed_quantized_release_is_rejected(arrays: dict[str, Any], key: str) -> None:
    with raises(ReleaseError, key=key):
        check(arrays)
