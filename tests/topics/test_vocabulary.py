"""Tests for the shared vocabulary and the top-k encoding of word distributions."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.errors import QuorumError, ReleaseError
from fedkd.federation.protocol.topic_encoding import (
    decode_top_k,
    encode_top_k,
    mean_distribution,
    pack_words,
    unpack_words,
)
from fedkd.federation.protocol.word_counts import build_shared_vocabulary, build_vocabulary
from fedkd.federation.schedule import Input
from fedkd.topics.config import MAX_VOCAB_SIZE, TopicsConfig, VocabularyConfig
from fedkd.topics.data.vocabulary import Vocabulary
from tests.errors import raises


def test_vocabulary_strategies_select_expected_words():
    counts, public = {"common": 10, "word": 9}, ["common public"] * 3
    vocabulary = build_vocabulary(
        [counts, {"word": 9, "other": 2}], public, VocabularyConfig.model_construct(min_df=3), 23
    )
    assert vocabulary.words == ("common", "public", "word")
    union = build_vocabulary(
        [counts, {"other": 2}], public, VocabularyConfig.model_construct(strategy="union"), 23
    )
    assert union.words == ("common", "other", "public", "word")
    assert vocabulary.id != union.id
    public_only = build_vocabulary(
        [counts], public, VocabularyConfig.model_construct(strategy="public", min_df=2), 23
    )
    assert public_only.words == ("common", "public")
    truncated = build_vocabulary(
        [counts], public, VocabularyConfig.model_construct(min_df=3, max_size=2), 23
    )
    assert truncated.words == ("common", "word")


def test_vocabulary_max_size_applies_to_union_and_public_strategies():
    counts, public = {"common": 10, "word": 9}, ["common public", "common"]
    for strategy, words in (("union", ("common", "word")), ("public", ("common",))):
        vocabulary = build_vocabulary(
            [counts],
            public,
            VocabularyConfig.model_construct(strategy=strategy, min_df=1, max_size=len(words)),
            23,
        )
        assert vocabulary.words == words


@pytest.mark.parametrize(
    "config",
    [{}, {"strategy": "union"}, {"strategy": "public"}],
)
def test_too_small_vocabulary_is_rejected(config):
    topics = TopicsConfig.model_validate({"vocabulary": config})
    with raises(QuorumError, code="vocabulary_too_small"):
        build_shared_vocabulary({"a": {"word": 9}}, {"a": 9}, ["word"] * 5, topics)


def test_fabricated_words_cannot_overflow_vocabulary():
    common = {f"word-{index}": 5 for index in range(30)}
    fabricated = {f"made-up-{index}": 9 for index in range(MAX_VOCAB_SIZE)}
    counts, sizes = (
        {"a": common, "b": common | {"own": 7}, "c": fabricated},
        {"a": 9, "b": 9, "c": 9},
    )
    vocabulary, warnings = build_shared_vocabulary(
        counts, sizes, ["public"] * 5, TopicsConfig(queries="documents")
    )
    assert set(vocabulary.words) == {*common, "public"}
    assert [w.details for w in warnings] == [{"count": MAX_VOCAB_SIZE + 1}, {"clients": ["c"]}]
    del counts["c"]
    vocabulary, warnings = build_shared_vocabulary(
        counts, sizes, ["public"] * 5, TopicsConfig(queries="documents")
    )
    assert set(vocabulary.words) == {*common, "public", "own"}
    assert not warnings


def test_fabricated_frequent_words_cannot_displace_other_clients():
    honest = {f"word-{index}": 4 for index in range(30)}
    local = {f"own-{index}": 3 for index in range(20)}
    fabricated = {f"made-up-{index}": 9 for index in range(1000)}

    def prefixes(*counts: dict[str, int]) -> list[str]:
        vocabulary = build_vocabulary(
            counts, ["public"] * 5, VocabularyConfig.model_construct(min_df=2, max_size=12), 99
        )
        return [word.partition("-")[0] for word in vocabulary.words]

    assert prefixes(honest, honest, fabricated).count("made") == 4, "limited to its quota"
    assert prefixes(honest, honest | local, local).count("word") == 12, "most frequent overall"
    assert prefixes(local, {}).count("own") == 11, "unused quota is redistributed"


def test_vocabulary_word_serialization_round_trip():
    words = ("Straße", "naïve", "word")
    assert unpack_words(pack_words(words)) == list(words)
    assert unpack_words(pack_words(())) == []


def test_to_bow_counts_only_in_vocabulary_words():
    bags = Vocabulary(("a", "b", "c")).to_bow(["c a zzz a", "", "b"])
    assert bags.toarray().tolist() == [[2, 0, 1], [0, 0, 0], [0, 1, 0]]
    assert bags.has_sorted_indices and bags.dtype == np.float32


def distributions(documents: int, words: int, topics: int = 20) -> np.ndarray:
    """Return synthetic word distributions at temperature 2."""
    rng = np.random.default_rng(0)
    beta = rng.dirichlet(np.full(words, 0.05), topics)
    theta = rng.dirichlet(np.full(topics, 0.3), documents)
    q = np.sqrt(theta @ beta + 1e-6)
    return (q / q.sum(axis=1, keepdims=True)).astype(np.float32)


def test_top_k_word_probabilities_for_3342_documents_fit_in_one_megabyte():
    documents, topics = 3342, 20
    q = distributions(documents, 1696, topics)
    background = mean_distribution(q)
    top = encode_top_k(q, background, 64)
    latents = 2 * documents * topics * 2
    size = sum(a.nbytes for a in (top["ids"], top["codes"], top["range"], background)) + latents
    assert size <= 1_000_000


def test_compression_error_decreases_with_top_k():
    q = distributions(50, 1696)
    background = mean_distribution(q)
    errors = []
    for top_k in (16, 64, 1696):
        decoded = decode_top_k(encode_top_k(q, background, top_k), background)
        np.testing.assert_allclose(decoded.sum(axis=1), 1, rtol=1e-5)
        assert (decoded >= 0).all()
        errors.append(0.5 * np.abs(q - decoded).sum(axis=1).mean())  # total variation
    assert errors[0] > errors[1] > errors[2] > 0
    assert errors[2] < 0.02


def test_top_k_decoding_keeps_zero_probability_words_at_zero():
    q = np.random.default_rng(0).dirichlet(np.full(20, 0.3), 15)
    q[:, ::2] = 0
    q /= q.sum(axis=1, keepdims=True)
    background = mean_distribution(q)
    top = encode_top_k(q, background, 20)
    for codes in (top["codes"], np.full_like(top["codes"], 255), np.zeros_like(top["codes"])):
        for width in (top["range"], np.full_like(top["range"], 100)):
            decoded = decode_top_k(top | {"codes": codes, "range": width}, background)
            assert (decoded[:, ::2] == 0).all()
            np.testing.assert_allclose(decoded.sum(axis=1), 1, rtol=1e-5)


def test_topic_word_matrix_encoding_round_trips_and_rejects_malformed_input():
    beta = np.arange(6.0).reshape(2, 3)
    slot = Input("topics", 1, {"beta": (9, 9)}, dtype="float16", at_most=True)
    data = slot.encode({"beta": beta})
    np.testing.assert_array_equal(slot.decode(data)["beta"], beta)
    with_nan = data[:-2] + np.float16("nan").tobytes()
    for invalid, key in ((data[:-2], "size"), (b"?", "beta.shape"), (with_nan, "arrays")):
        with raises(ReleaseError, key=key):
            slot.decode(invalid)
