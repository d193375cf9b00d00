"""Public texts at a client: on its own disk, or taken from the server in blocks."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from clients.client import load_client
from clients.public_sets import public_texts, store_text_chunk
from fedkd.errors import PolicyError, ReleaseError
from fedkd.protocol.client_config import DELIVERED_DIR
from fedkd.protocol.release import fingerprint

TEXTS = ["one", "two", "drei", "vier", "fünf"]


@pytest.fixture
def config(prepared):
    return replace(load_client(prepared.client(0)).config, public_dir=DELIVERED_DIR)


def block(start: int, stop: int, texts: list[str] = TEXTS) -> dict[str, int | str]:
    return {
        "set": "transfer",
        "start": start,
        "num_samples": len(TEXTS),
        "texts": json.dumps(texts[start:stop]),
        "transfer_id": fingerprint(TEXTS),
    }


def test_blocks_come_in_any_order_and_again(tmp_path, config):
    assert store_text_chunk(tmp_path, config, block(3, 5)) == 2
    with pytest.raises(ReleaseError, match="at this client"):
        public_texts(tmp_path, config, "transfer")
    assert store_text_chunk(tmp_path, config, block(3, 5)) == 2
    assert store_text_chunk(tmp_path, config, block(0, 3)) == 5
    assert public_texts(tmp_path, config, "transfer") == TEXTS


def test_texts_that_are_not_the_announced_ones_are_thrown_away(tmp_path, config):
    store_text_chunk(tmp_path, config, block(0, 3))
    with pytest.raises(ReleaseError, match="fingerprint"):
        store_text_chunk(tmp_path, config, block(3, 5, TEXTS[::-1]))
    assert store_text_chunk(tmp_path, config, block(0, 3)) == 3
    assert store_text_chunk(tmp_path, config, block(3, 5)) == 5


def test_texts_without_end_cannot_fill_the_disk(tmp_path, config, monkeypatch):
    """A server may announce any number of rows, and send texts of any length."""
    monkeypatch.setattr("clients.public_sets.MAX_PUBLIC_SET_BYTES", 100)
    endless = {"num_samples": 10**12, "texts": json.dumps(["x" * 40])}
    for start in (0, 1, 1):
        assert (
            store_text_chunk(tmp_path, config, block(0, 1) | endless | {"start": start})
            == start + 1
        )
    with pytest.raises(ReleaseError, match="be at most 100"):
        store_text_chunk(tmp_path, config, block(0, 1) | endless | {"start": 2})
    assert len(list((tmp_path / DELIVERED_DIR / "transfer").iterdir())) == 2


def test_there_is_one_set_for_all_questions(tmp_path, config):
    others = ["one", "two", "drei", "vier", "Herr Muster hat Gicht"]
    assert store_text_chunk(tmp_path, config, block(0, 5)) == 5
    second = block(0, 5, others) | {"transfer_id": fingerprint(others)}
    for fields in (second, block(0, 5) | {"num_samples": 6}, block(3, 5) | {"start": 4}):
        with pytest.raises(PolicyError, match="be always the same"):
            store_text_chunk(tmp_path, config, fields)
    assert public_texts(tmp_path, config, "transfer") == TEXTS
    with pytest.raises(PolicyError, match="50 rows at least"):
        store_text_chunk(tmp_path / "real", replace(config, deployed=True), block(0, 5))


def test_a_server_sends_only_where_that_is_agreed(tmp_path, config, prepared):
    with pytest.raises(ReleaseError, match="may send"):
        store_text_chunk(tmp_path, load_client(prepared.client(0)).config, block(0, 3))
    with pytest.raises(ReleaseError, match="may send"):
        store_text_chunk(tmp_path, config, block(0, 3) | {"set": "private"})
    with pytest.raises(ReleaseError, match="be one of"):
        public_texts(tmp_path, config, "private")
