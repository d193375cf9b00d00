"""Accepted releases on disk: each block once, whatever dies, and what is missing is known."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fedkd.aggregation.chunks import read_teachers
from fedkd.errors import ReleaseError
from fedkd.protocol.encoding import encode
from fedkd.protocol.release import Release, RowRange
from fedkd.subclass.assignment import SubclassConfig
from fedkd.subclass.query import FollowUpQuery
from server.classification.store import FollowUpStore, PredictionStore
from server.store import PublicSet, ReleaseStore

LABELS, SUBCLASSES = 3, 2
PUBLIC = PublicSet("transfer", [f"text {row}" for row in range(10)], 4)
BLOCKS = ((0, 4), (4, 8), (8, 10))
PROBS = np.random.default_rng(0).dirichlet(np.ones(LABELS), 10).astype(np.float32)


def probability_store(folder: Path) -> PredictionStore:
    return PredictionStore(folder, PUBLIC, "l", LABELS)


def follow_up_store(folder: Path, kind: Any = "subclasses") -> FollowUpStore:
    member = np.full((10, LABELS), 0.5, np.float16)
    question = FollowUpQuery(kind, SubclassConfig(subclasses=SUBCLASSES), member)
    return FollowUpStore(folder, PUBLIC, "l", LABELS, question)


def release(kind: Any, rows: RowRange, **arrays: np.ndarray[Any, Any]) -> Release:
    return Release(kind, arrays, PUBLIC.id, "l", rows)


def probabilities(rows: RowRange, encoding: Any = "float32") -> Release:
    return release("probabilities", rows, **encode(PROBS[slice(*rows)], encoding, 2))


def accept(store: ReleaseStore, client: str, given: Release) -> None:
    store.check(client, given, given.row_range)
    store.add(client, given, given.row_range)


def test_a_public_set_is_asked_about_in_blocks():
    assert PUBLIC.chunks == BLOCKS
    assert PublicSet("test", [], 4).chunks == ()


@pytest.mark.parametrize("encoding", ["float16", "uint8", "top-k"])
def test_blocks_come_in_any_order_and_are_read_as_one_intake(encoding, tmp_path):
    store = probability_store(tmp_path)
    for rows in BLOCKS[::-1]:
        accept(store, "b", probabilities(rows, encoding))
    accept(store, "a", probabilities(BLOCKS[1], encoding))
    intake = store.load_predictions({"b": 7, "a": 5, "silent": 9})
    assert intake.clients == ("a", "b") and intake.client_sizes.tolist() == [5, 7]
    assert intake.mask is not None
    assert intake.mask[0].tolist() == [4 <= row < 8 for row in range(10)]
    assert intake.mask[1].all()
    read = np.stack(list(read_teachers(intake, slice(0, 10))))
    np.testing.assert_allclose(read[0, :4], 1 / LABELS)  # nothing is known of missing rows
    np.testing.assert_allclose(read[0, 4:8], read[1, 4:8])
    assert (read[1].argmax(axis=1) == PROBS.argmax(axis=1)).all()


def test_each_block_is_taken_once_also_by_the_next_server(tmp_path):
    accept(probability_store(tmp_path), "a", probabilities(BLOCKS[0]))
    for store in (probability_store(tmp_path), probability_store(tmp_path)):
        assert store.missing_chunks("a") == BLOCKS[1:]
        with pytest.raises(ReleaseError, match="still missing"):
            store.check("a", probabilities(BLOCKS[0]), BLOCKS[0])
    with pytest.raises(ReleaseError, match="still missing"):
        store.check("a", probabilities((4, 6)), (4, 6))


def test_a_block_whose_line_was_torn_by_a_kill_is_asked_for_again(tmp_path):
    store = probability_store(tmp_path)
    for rows in BLOCKS:
        accept(store, "a", probabilities(rows))
    log = tmp_path / "a" / "received.jsonl"
    log.write_text(log.read_text()[:-20])
    again = probability_store(tmp_path)
    assert again.missing_chunks("a") == BLOCKS[2:]
    accept(again, "a", probabilities(BLOCKS[2]))
    assert [json.loads(line)["row_range"] for line in log.read_text().splitlines()[-1:]] == [
        [8, 10]
    ]
    assert again.load_predictions({"a": 1}).mask is None


def test_a_client_keeps_to_one_encoding(tmp_path):
    store = probability_store(tmp_path)
    accept(store, "a", probabilities(BLOCKS[0], "float16"))
    with pytest.raises(ReleaseError, match="for all blocks"):
        store.check("a", probabilities(BLOCKS[1], "float32"), BLOCKS[1])


def test_bias_vectors_lie_beside_the_probabilities(tmp_path):
    store = probability_store(tmp_path)
    for client in "ba":
        accept(store, client, probabilities(BLOCKS[0]))
        bias = release("statistic", (0, 50), bias=PROBS[ord(client) - ord("a")])
        with pytest.raises(ReleaseError, match="row_range"):
            store.check_vector("bias", bias, 60)
        store.check_vector("bias", bias, 50)
        assert not store.has_vector(client, "bias")
        store.write_vector(client, "bias", bias.arrays["bias"])
    assert store.has_vector("a", "bias")
    np.testing.assert_array_equal(
        store.load_predictions({"a": 1, "b": 1}, ["bias"]).bias, PROBS[:2]
    )


def test_rows_that_never_came_stay_unknown(tmp_path):
    store = follow_up_store(tmp_path)
    values = np.full((4, LABELS, SUBCLASSES), 1 / SUBCLASSES, np.float32)
    accept(store, "a", release("subclasses", BLOCKS[1], subclasses=values))
    store.fill_missing("a")
    store.fill_missing("silent")
    intake = probability_store(tmp_path).load_predictions({})
    answer = intake.read_follow_up("a", store.query.name)
    np.testing.assert_array_equal(answer[4:8], values)
    assert np.isnan(answer[:4]).all() and np.isnan(answer[8:]).all()
    assert np.isnan(intake.read_follow_up("silent", store.query.name)).all()
    assert follow_up_store(tmp_path).missing_chunks("a") == (BLOCKS[0], BLOCKS[2])
    assert probability_store(tmp_path).missing_chunks("a") == BLOCKS


def test_a_client_may_not_change_the_width_between_blocks(tmp_path):
    store = follow_up_store(tmp_path, "embeddings")
    given = release(
        "embeddings", BLOCKS[0], embeddings=np.ones((4, 7), np.float32), probs=PROBS[:4]
    )
    accept(store, "a", given)
    wider = {"embeddings": np.ones((4, 8), np.float32), "probs": PROBS[:4]}
    with pytest.raises(ReleaseError, match="for all blocks"):
        accept(store, "a", replace(given, arrays=wider, row_range=BLOCKS[1]))
