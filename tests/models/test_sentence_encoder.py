"""An embedding depends on its text alone, and is computed once."""

from __future__ import annotations

from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from itertools import count
from multiprocessing import get_context
from pathlib import Path

import numpy as np
import pytest

from fedkd._utils.arrays import Float32Array
from fedkd.models.determinism import single_thread
from fedkd.models.hf.embedding_cache import link_public_cache
from fedkd.models.hf.sentence_encoder import (
    SentenceEncoder,
    fixed_shape_batches,
    load_sentence_encoder,
)

from .conftest import sentences

TEXTS = [*dict.fromkeys(sentences(90)[0]), "", "box " * 70]


def embed(folder: str, texts: list[str], cache: Path | None = None) -> Float32Array:
    with single_thread():
        return load_sentence_encoder(folder, 40).encode(texts, cache)


@pytest.fixture
def computed(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """How often each text is given to an encoder."""
    counts: Counter[str] = Counter()
    embed_batch_invariant = SentenceEncoder.embed_batch_invariant

    def embed_and_count(encoder: SentenceEncoder, texts: list[str]) -> Float32Array:
        counts.update(texts)
        return embed_batch_invariant(encoder, texts)

    monkeypatch.setattr(SentenceEncoder, "embed_batch_invariant", embed_and_count)
    return counts


def test_a_text_has_the_same_bits_alone_and_in_any_order_and_company(
    tiny_bert: str, tmp_path: Path
):
    places = (tmp_path / str(number) for number in count())
    together = embed(tiny_bert, TEXTS, next(places))
    order = np.random.default_rng(0).permutation(len(TEXTS))
    shuffled = embed(tiny_bert, [TEXTS[row] for row in order], next(places))
    assert np.array_equal(shuffled, together[order])
    assert np.array_equal(embed(tiny_bert, TEXTS[::7], next(places)), together[::7])
    for row in (0, 5, len(TEXTS) - 2, len(TEXTS) - 1):
        assert np.array_equal(embed(tiny_bert, [TEXTS[row]], next(places)), together[[row]])
    twice = embed(tiny_bert, [*TEXTS[:9], *TEXTS], next(places))
    assert np.array_equal(twice, np.concatenate([together[:9], together]))
    np.testing.assert_allclose(embed(tiny_bert, TEXTS), together, atol=1e-5)


@pytest.mark.slow
def test_workers_that_share_a_cache_embed_each_text_once_with_the_bits_of_one(
    tiny_bert: str, tmp_path: Path
):
    halves = [TEXTS[:60], TEXTS[20:]]
    with ProcessPoolExecutor(2, mp_context=get_context("fork")) as workers:
        parts = list(workers.map(partial(embed, tiny_bert, cache=tmp_path / "both"), halves))
    together = embed(tiny_bert, TEXTS, tmp_path / "alone")
    assert np.array_equal(parts[0], together[:60]) and np.array_equal(parts[1], together[20:])


def test_a_cache_gives_the_same_bits_and_only_new_texts_are_computed(
    tiny_bert: str, tmp_path: Path, computed: Counter[str]
):
    first = embed(tiny_bert, TEXTS[:50], tmp_path)
    assert computed == Counter(TEXTS[:50])
    both = embed(tiny_bert, TEXTS[::-1], tmp_path)[::-1]
    assert computed == Counter(TEXTS)
    assert np.array_equal(both[:50], first)


def test_caches_share_the_vectors_of_public_texts_alone(
    tiny_bert: str, tmp_path: Path, computed: Counter[str]
):
    public, private = TEXTS[:30], TEXTS[30:50]
    caches = [tmp_path / name for name in ("server", "one", "two")]
    link_public_cache(public, caches, tmp_path / "shared")
    for cache in caches:
        embed(tiny_bert, [*public[::-1], *private], cache)
    assert computed == Counter(public) + Counter(private * 3)


@pytest.mark.parametrize("kept", [0, 200, 5000])
def test_a_damaged_cache_is_made_anew(
    kept: int, tiny_bert: str, tmp_path: Path, computed: Counter[str]
):
    first = embed(tiny_bert, TEXTS, tmp_path)
    (file,) = tmp_path.glob("*.sqlite")
    file.write_bytes(file.read_bytes()[:kept])
    assert np.array_equal(embed(tiny_bert, TEXTS, tmp_path), first)
    embed(tiny_bert, TEXTS, tmp_path)
    assert set(computed.values()) == {2}


def test_batches_are_full_and_of_one_length():
    lengths = np.array([8, 4, 8, 8, 600, 4, 8])
    batches = [rows.tolist() for rows in fixed_shape_batches(lengths, 24)]
    assert batches == [[4], [0, 2, 3], [6, 6, 6], [1, 5, 1, 5, 1, 5]]
