"""Tests for receiving the public transfer and test sets from the server in chunks."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from clients.client import load_client
from clients.public_sets import public_texts, store_text_chunk
from fedkd._utils.files import write_rows
from fedkd.errors import PolicyError, ReleaseError
from fedkd.protocol.client_config import DELIVERED_DIR
from fedkd.protocol.release import fingerprint
from tests.errors import raises

TEXTS = ["one", "two", "drei", "vier", "fünf"]


@pytest.fixture
def config(prepared):
    return replace(load_client(prepared.client(0)).config, public_dir=DELIVERED_DIR)


def chunk(start: int, stop: int, texts: list[str] = TEXTS) -> dict[str, int | str]:
    return {
        "set": "transfer",
        "start": start,
        "num_samples": len(TEXTS),
        "texts": json.dumps(texts[start:stop]),
        "transfer_id": fingerprint(TEXTS),
    }


def test_public_text_chunks_can_arrive_out_of_order_or_twice(tmp_path, config):
    assert store_text_chunk(tmp_path, config, chunk(3, 5)) == 2
    with raises(ReleaseError, key="set", value="transfer"):
        public_texts(tmp_path, config, "transfer")
    assert store_text_chunk(tmp_path, config, chunk(3, 5)) == 2
    assert store_text_chunk(tmp_path, config, chunk(0, 3)) == 5
    assert public_texts(tmp_path, config, "transfer") == TEXTS


def test_public_texts_with_wrong_fingerprint_are_discarded(tmp_path, config):
    store_text_chunk(tmp_path, config, chunk(0, 3))
    with raises(ReleaseError, key="texts"):
        store_text_chunk(tmp_path, config, chunk(3, 5, TEXTS[::-1]))
    assert store_text_chunk(tmp_path, config, chunk(0, 3)) == 3
    assert store_text_chunk(tmp_path, config, chunk(3, 5)) == 5


def test_public_set_exceeding_size_limit_is_refused(tmp_path, config, monkeypatch):
    """A malicious server controls both the number and the length of the texts."""
    monkeypatch.setattr("clients.public_sets.MAX_PUBLIC_SET_BYTES", 100)
    oversized = {"num_samples": 10**12, "texts": json.dumps(["x" * 40])}
    for start in (0, 1, 1):
        assert (
            store_text_chunk(tmp_path, config, chunk(0, 1) | oversized | {"start": start})
            == start + 1
        )
    with raises(ReleaseError, code="set_too_large"):
        store_text_chunk(tmp_path, config, chunk(0, 1) | oversized | {"start": 2})
    assert len(list((tmp_path / DELIVERED_DIR / "transfer").iterdir())) == 2


def test_client_refuses_changed_transfer_set(tmp_path, config):
    others = ["one", "two", "drei", "vier", "Herr Muster hat Gicht"]
    assert store_text_chunk(tmp_path, config, chunk(0, 5)) == 5
    second = chunk(0, 5, others) | {"transfer_id": fingerprint(others)}
    for fields in (second, chunk(0, 5) | {"num_samples": 6}, chunk(3, 5) | {"start": 4}):
        with raises(PolicyError, code="public_set_refused"):
            store_text_chunk(tmp_path, config, fields)
    assert public_texts(tmp_path, config, "transfer") == TEXTS


def test_client_stores_texts_from_server_only_for_public_sets_and_only_if_enabled(
    tmp_path, config, prepared
):
    with raises(ReleaseError, key="set", value="transfer"):
        store_text_chunk(tmp_path, load_client(prepared.client(0)).config, chunk(0, 3))
    with raises(ReleaseError, key="set", value="private"):
        store_text_chunk(tmp_path, config, chunk(0, 3) | {"set": "private"})
    write_rows(tmp_path / DELIVERED_DIR / "private.jsonl", {"text": TEXTS})
    with raises(ReleaseError, key="set", value="private"):
        public_texts(tmp_path, config, "private")
