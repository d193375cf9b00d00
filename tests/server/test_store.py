"""Tests for the server's crash-safe storage of release chunks."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd.aggregation.chunks import read_teachers
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.encoding import encode
from fedkd.federation.protocol.release import Release, RowRange
from fedkd.federation.releases.predictions import Bias
from fedkd.federation.releases.steps import Outputs
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass_query import FollowUpQuery
from server.release_store import PublicSet, ReleaseStore
from server.steps.prediction_store import OutputStore, PredictionStore
from tests.errors import raises

NUM_CLASSES, NUM_SUBCLASSES = 3, 2
PUBLIC = PublicSet("transfer", [f"text {row}" for row in range(10)], 4)
CHUNKS = ((0, 4), (4, 8), (8, 10))
PROBS = np.random.default_rng(0).dirichlet(np.ones(NUM_CLASSES), 10).astype(np.float32)


def probability_store(folder: Path) -> PredictionStore:
    return PredictionStore(folder, PUBLIC, "l", NUM_CLASSES)


def follow_up_store(folder: Path, kind: Any = "subclasses") -> OutputStore:
    membership = np.full((10, NUM_CLASSES), 0.5, np.float16)
    query = FollowUpQuery(kind, SubclassConfig(subclasses=NUM_SUBCLASSES), membership)
    return OutputStore.for_query(PredictionStore(folder, PUBLIC, "l", NUM_CLASSES), query)


def bias_store(store: PredictionStore, num_inputs: int) -> OutputStore:
    return OutputStore.beside(store, Outputs(Bias(num_classes=NUM_CLASSES), range(num_inputs)))


def release(kind: Any, row_range: RowRange, **arrays: np.ndarray[Any, Any]) -> Release:
    return Release(kind, arrays, PUBLIC.id, "l", row_range)


def probabilities(row_range: RowRange, encoding: Any = "float32") -> Release:
    return release("probabilities", row_range, **encode(PROBS[slice(*row_range)], encoding, 2))


def accept(store: ReleaseStore, client: str, message: Release) -> None:
    store.check(client, message, message.row_range)
    store.add(client, message, message.row_range)


def test_public_set_is_split_into_chunks():
    assert PUBLIC.chunks == CHUNKS
    assert PublicSet("test", [], 4).chunks == ()


@pytest.mark.parametrize("encoding", ["float16", "uint8", "top-k"])
def test_prediction_chunks_are_reordered_and_missing_samples_are_masked(encoding, tmp_path):
    store = probability_store(tmp_path)
    for row_range in CHUNKS[::-1]:
        accept(store, "b", probabilities(row_range, encoding))
    accept(store, "a", probabilities(CHUNKS[1], encoding))
    predictions = store.load_predictions({"b": 7, "a": 5, "silent": 9})
    assert predictions.clients == ("a", "b") and predictions.client_sizes.tolist() == [5, 7]
    assert predictions.mask is not None
    assert predictions.mask[0].tolist() == [4 <= row < 8 for row in range(10)]
    assert predictions.mask[1].all()
    probs = np.stack(list(read_teachers(predictions, slice(0, 10))))
    np.testing.assert_allclose(probs[0, :4], 1 / NUM_CLASSES)  # Missing predictions are uniform.
    np.testing.assert_allclose(probs[0, 4:8], probs[1, 4:8])
    assert (probs[1].argmax(axis=1) == PROBS.argmax(axis=1)).all()


def test_duplicate_or_misaligned_chunk_is_rejected_after_restart(tmp_path):
    accept(probability_store(tmp_path), "a", probabilities(CHUNKS[0]))
    for store in (probability_store(tmp_path), probability_store(tmp_path)):
        assert store.missing_chunks("a") == CHUNKS[1:]
        with raises(ReleaseError, key="row_range", value=CHUNKS[0]):
            store.check("a", probabilities(CHUNKS[0]), CHUNKS[0])
    with raises(ReleaseError, key="row_range", value=(4, 6)):
        store.check("a", probabilities((4, 6)), (4, 6))


def test_chunk_with_truncated_log_entry_counts_as_missing(tmp_path):
    store = probability_store(tmp_path)
    for row_range in CHUNKS:
        accept(store, "a", probabilities(row_range))
    log = tmp_path / "a" / "received.jsonl"
    log.write_text(log.read_text()[:-20])
    reopened = probability_store(tmp_path)
    assert reopened.missing_chunks("a") == CHUNKS[2:]
    accept(reopened, "a", probabilities(CHUNKS[2]))
    assert [json.loads(line)["row_range"] for line in log.read_text().splitlines()[-1:]] == [
        [8, 10]
    ]
    assert reopened.load_predictions({"a": 1}).mask is None


def test_encoding_cannot_change_between_chunks(tmp_path):
    store = probability_store(tmp_path)
    accept(store, "a", probabilities(CHUNKS[0], "float16"))
    with raises(ReleaseError, code="inconsistent_chunks"):
        store.check("a", probabilities(CHUNKS[1], "float32"), CHUNKS[1])


def test_teacher_class_bias_estimates_are_validated_and_loaded_in_client_order(tmp_path):
    store = probability_store(tmp_path)
    for client in "ba":
        accept(store, client, probabilities(CHUNKS[0]))
        bias = release("bias", (0, 50), bias=PROBS[ord(client) - ord("a")])
        with raises(ReleaseError, key="row_range"):
            bias_store(store, 60).check(client, bias, (0, 60))
        accept(bias_store(store, 50), client, bias)
    np.testing.assert_array_equal(store.load_predictions({"a": 1, "b": 1}).bias, PROBS[:2])


def test_missing_pseudo_subclass_predictions_are_nan(tmp_path):
    store = follow_up_store(tmp_path)
    values = np.full((4, NUM_CLASSES, NUM_SUBCLASSES), 1 / NUM_SUBCLASSES, np.float32)
    accept(store, "a", release("subclasses", CHUNKS[1], subclasses=values))
    store.fill_missing("a")
    store.fill_missing("silent")
    predictions = probability_store(tmp_path).load_predictions({})
    stored = predictions.read_follow_up("a", store.name)
    np.testing.assert_array_equal(stored[4:8], values)
    assert np.isnan(stored[:4]).all() and np.isnan(stored[8:]).all()
    assert np.isnan(predictions.read_follow_up("silent", store.name)).all()
    assert follow_up_store(tmp_path).missing_chunks("a") == (CHUNKS[0], CHUNKS[2])
    assert probability_store(tmp_path).missing_chunks("a") == CHUNKS


def test_embedding_dim_cannot_change_between_chunks(tmp_path):
    store = follow_up_store(tmp_path, "embeddings")
    message = release(
        "embeddings", CHUNKS[0], embeddings=np.ones((4, 7), np.float32), probs=PROBS[:4]
    )
    accept(store, "a", message)
    wider = {"embeddings": np.ones((4, 8), np.float32), "probs": PROBS[:4]}
    with raises(ReleaseError, code="inconsistent_chunks"):
        accept(store, "a", replace(message, arrays=wider, row_range=CHUNKS[1]))
