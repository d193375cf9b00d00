"""Tests of the per-text cache: keys, bulk reads and concurrent workers."""

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from fedkd.cache import keys, text_embeddings
from fedkd.cache.text_embeddings import (
    cached_embeddings,
    cached_results,
    read_results,
    share_embeddings,
)


def test_embeddings_depend_on_their_own_sources_and_libraries_only(tmp_path, monkeypatch):
    calls = []

    def count_calls(encoder="a"):
        def embed(batch):
            calls.append(batch)
            return np.ones((len(batch), 2))

        cached_embeddings(tmp_path, encoder, ["text"], 2, embed, sources=("errors.py",))
        return len(calls)

    assert count_calls() == 1
    monkeypatch.setattr(keys, "code_hash", lambda: "upgraded")
    assert count_calls() == 1
    assert count_calls(encoder="b") == 2
    original = keys._hash_once
    monkeypatch.setattr(keys, "_hash_once", lambda f: f.name == "errors.py" or original(f))
    assert count_calls() == 3
    monkeypatch.setattr(keys, "library_versions", lambda: ["upgraded"])
    assert count_calls() == 4


def test_reads_span_several_queries(tmp_path):
    expected = {str(number): str(number).encode() for number in range(2500)}
    file = tmp_path / "rows.sqlite"
    cached_results(file, list(expected), lambda batch: map(str.encode, batch), 1000)
    assert read_results(file, ["unknown", *expected]) == expected


@pytest.mark.parametrize("shared", ["", "xyz"])
def test_workers_compute_at_the_same_time_and_each_text_once(shared, tmp_path):
    everyone_computing = threading.Barrier(4, timeout=30)
    computed = []

    def compute(batch):
        computed.extend(batch)
        everyone_computing.wait()
        return map(str.encode, batch)

    def work(own):
        return cached_results(tmp_path / "rows.sqlite", list(shared + own), compute, 10)

    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(work, "abcd"))
    assert results == [{text: text.encode() for text in shared + own} for own in "abcd"]
    assert Counter(computed) == Counter("abcd" + shared)
    assert [file.name for file in tmp_path.iterdir()] == ["rows.sqlite"]


def test_texts_claimed_by_a_dead_worker_are_computed(tmp_path):
    (abandoned := tmp_path / "rows.dead.lock").write_text(text_embeddings._hash("a").hex())
    assert cached_results(tmp_path / "rows.sqlite", ["a"], lambda _: [b"1"], 1) == {"a": b"1"}
    assert not abandoned.exists()


def test_shared_embeddings_cross_batch_sizes_but_not_encoders_and_store_nothing(tmp_path):
    computed = []

    def embed(cache_dir, texts, encoder="a", rounding=1):
        def compute(batch):
            computed.extend(batch)
            return np.array([[ord(text), rounding] for text in batch], np.float32)

        options = {"sources": (), "rounding": rounding}
        return cached_embeddings(cache_dir, encoder, list(texts), 2, compute, **options).tolist()

    embed(tmp_path, "x")
    assert embed(tmp_path, "x", rounding=2) == [[120, 2]], "a cache keeps batch sizes apart"
    damaged, _ = sorted(tmp_path.rglob("*.sqlite"))
    damaged.write_bytes(b"no database")
    files = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    computed.clear()
    with share_embeddings(tmp_path):
        assert [row[0] for row in embed(None, "yxy", rounding=3)] == [121, 120, 121]
        with share_embeddings():
            assert embed(None, "y", rounding=4) == [[121, 3]]
        assert computed == ["y"]
        embed(None, "x", encoder="b")
    embed(None, "y")
    assert computed == ["y", "x", "y"]
    assert {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()} == files
