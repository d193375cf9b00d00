"""Tests for computing and caching document embeddings."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fedkd.errors import ModelError
from fedkd.models.hf.sentence_encoder import SentenceEncoder, load_sentence_encoder
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.model.text_encoder import TextEncoder, embed_documents
from tests.errors import raises
from tests.topics.synthetic import make_sentences


@pytest.mark.parametrize("kind", ["lsa:16", "encoder"])
def test_embeddings_are_cached(
    tmp_path: Path, tiny_bert: str, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    encoder = tiny_bert if kind == "encoder" else kind
    texts = make_sentences(80)
    first = embed_documents(texts, encoder, tmp_path)
    assert first.dtype == np.float16
    assert first.shape == (80, 32 if kind == "encoder" else 16)
    np.testing.assert_allclose(np.linalg.norm(first.astype(float), axis=1), 1, atol=2e-3)
    assert len(list(tmp_path.iterdir())) == 1

    def fail(*_: object) -> None:
        raise NotImplementedError

    monkeypatch.setattr(TextEncoder, "embed", fail)
    monkeypatch.setattr(SentenceEncoder, "embed_batch_invariant", fail)
    second = embed_documents(texts, encoder, tmp_path)
    np.testing.assert_array_equal(first, second)
    with pytest.raises(NotImplementedError):
        embed_documents([*texts, "new"], encoder, tmp_path)


def test_corrupt_embedding_cache_is_recomputed(tmp_path: Path) -> None:
    texts = make_sentences(60)
    first = np.array(embed_documents(texts, "lsa:8", tmp_path))
    (file,) = tmp_path.glob("*/*")
    file.write_bytes(file.read_bytes()[:200])
    np.testing.assert_array_equal(embed_documents(texts, "lsa:8", tmp_path), first)


def test_sentence_embeddings_are_l2_normalized(tmp_path: Path, tiny_bert: str) -> None:
    texts = make_sentences(20)
    states = load_sentence_encoder(tiny_bert).encode(texts)
    unit = states / np.linalg.norm(states, axis=1, keepdims=True)
    np.testing.assert_allclose(embed_documents(texts, tiny_bert, tmp_path), unit, atol=1e-3)


def test_lsa_embedding_space_depends_only_on_fit_texts(tmp_path: Path) -> None:
    public, private = make_sentences(90, seed=1), make_sentences(30, seed=2)
    combined = embed_documents([*private, *public], "lsa:12", tmp_path, fit_inputs=public)
    separate = embed_documents(private, "lsa:12", tmp_path / "client", fit_inputs=public)
    np.testing.assert_allclose(combined[:30], separate, atol=1e-6)
    refitted = embed_documents(private, "lsa:12", tmp_path)
    assert np.abs(refitted.astype(float) - separate).max() > 0.1


def test_embeddings_are_more_similar_within_a_class(tmp_path: Path) -> None:
    corpus = load_corpus("generated:topics")
    assert corpus.labels is not None
    vectors = embed_documents(corpus.texts, "lsa:20", tmp_path).astype(np.float64)
    similarity = vectors @ vectors.T
    same = corpus.labels[:, None] == corpus.labels
    assert similarity[same].mean() > similarity[~same].mean() + 0.2


def test_out_of_vocabulary_text_has_zero_embedding(tmp_path: Path) -> None:
    public = make_sentences(40)
    vectors = embed_documents(["zebra quagga", public[0]], "lsa:4", tmp_path, fit_inputs=public)
    assert not vectors[0].any()
    assert vectors[1].any()


@pytest.mark.parametrize(
    ("texts", "encoder", "key"),
    [
        ([], "lsa:4", "texts"),
        (["a b", "c d", "e"], "lsa:3", "topics.encoder"),
        (["a b", "c d"], "lsa:0", "topics.encoder"),
        (["", " "], "lsa:1", "texts"),
        (["a"], "lsa", "topics.encoder"),
        (["a"], "./nowhere", "model.name"),
    ],
)
def test_embed_documents_rejects_invalid_inputs(
    tmp_path: Path, texts: list[str], encoder: str, key: str
) -> None:
    with raises(ModelError, key=key):
        embed_documents(texts, encoder, tmp_path)
