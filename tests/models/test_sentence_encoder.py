"""Tests of batch-invariant sentence embeddings and the embedding cache."""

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
    """Count the number of times each text is encoded."""
    counts: Counter[str] = Counter()
    embed_fixed_shapes = SentenceEncoder.embed_fixed_shapes

    def embed_and_count(encoder: SentenceEncoder, texts: list[str], tokens: int) -> Float32Array:
        counts.update(texts)
        return embed_fixed_shapes(encoder, texts, tokens)

    monkeypatch.setattr(SentenceEncoder, "embed_fixed_shapes", embed_and_count)
    return counts


@pytest.mark.slow
def test_embeddings_are_bitwise_independent_of_batch_composition(tiny_bert: str, tmp_path: Path):
    cache_dirs = (tmp_path / str(index) for index in count())
    expected = embed(tiny_bert, TEXTS, next(cache_dirs))
    order = np.random.default_rng(0).permutation(len(TEXTS))
    shuffled = embed(tiny_bert, [TEXTS[index] for index in order], next(cache_dirs))
    assert np.array_equal(shuffled, expected[order])
    assert np.array_equal(embed(tiny_bert, TEXTS[::7], next(cache_dirs)), expected[::7])
    for index in (0, 5, len(TEXTS) - 2, len(TEXTS) - 1):
        assert np.array_equal(embed(tiny_bert, [TEXTS[index]], next(cache_dirs)), expected[[index]])
    twice = embed(tiny_bert, [*TEXTS[:9], *TEXTS], next(cache_dirs))
    assert np.array_equal(twice, np.concatenate([expected[:9], expected]))
    np.testing.assert_allclose(embed(tiny_bert, TEXTS), expected, atol=1e-5)


@pytest.mark.slow
def test_workers_sharing_embedding_cache_match_single_process(tiny_bert: str, tmp_path: Path):
    halves = [TEXTS[:60], TEXTS[20:]]
    with ProcessPoolExecutor(2, mp_context=get_context("fork")) as workers:
        parts = list(workers.map(partial(embed, tiny_bert, cache=tmp_path / "both"), halves))
    expected = embed(tiny_bert, TEXTS, tmp_path / "single")
    assert np.array_equal(parts[0], expected[:60]) and np.array_equal(parts[1], expected[20:])


def test_embedding_cache_computes_only_new_texts(
    tiny_bert: str, tmp_path: Path, computed: Counter[str]
):
    first = embed(tiny_bert, TEXTS[:50], tmp_path)
    assert computed == Counter(TEXTS[:50])
    both = embed(tiny_bert, TEXTS[::-1], tmp_path)[::-1]
    assert computed == Counter(TEXTS)
    assert np.array_equal(both[:50], first)


@pytest.mark.parametrize("num_bytes", [0, 200, 5000])
def test_truncated_embedding_cache_is_rebuilt(
    num_bytes: int, tiny_bert: str, tmp_path: Path, computed: Counter[str]
):
    first = embed(tiny_bert, TEXTS, tmp_path)
    (file,) = tmp_path.glob("*/*.sqlite")
    file.write_bytes(file.read_bytes()[:num_bytes])
    assert np.array_equal(embed(tiny_bert, TEXTS, tmp_path), first)
    embed(tiny_bert, TEXTS, tmp_path)
    assert set(computed.values()) == {2}


def test_fixed_shape_batches_group_by_length_and_fill_by_repetition():
    lengths = np.array([8, 4, 8, 8, 600, 4, 8])
    batches = [batch.tolist() for batch in fixed_shape_batches(lengths, 24)]
    assert batches == [[4], [0, 2, 3], [6, 6, 6], [1, 5, 1, 5, 1, 5]]
