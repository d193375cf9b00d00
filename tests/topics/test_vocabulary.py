"""The vocabulary that clients agree on, and answers on it in few bytes."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from fedkd.errors import QuorumError, ReleaseError, ScenarioError
from fedkd.scenario.topics import TopicsConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.protocol.encoding import (
    MAX_VOCAB_SIZE,
    compression_error,
    decode_beta,
    decode_top_k,
    encode_beta,
    encode_top_k,
    mean_distribution,
)
from fedkd.topics.protocol.vocabulary import (
    build_shared_vocabulary,
    build_vocabulary,
    pack_words,
    unpack_words,
)


def test_each_way_to_agree_keeps_the_words_that_it_names():
    counts, public = {"common": 10, "word": 9}, ["common public"] * 3
    agreed = build_vocabulary([counts, {"word": 9, "other": 2}], public, num_documents=23, min_df=3)
    assert agreed.words == ("common", "public", "word")
    union = build_vocabulary([counts, {"other": 2}], public, num_documents=23, strategy="union")
    assert union.words == ("common", "other", "public", "word")
    assert agreed.id != union.id
    alone = build_vocabulary([counts], public, num_documents=23, strategy="public", min_df=2)
    assert alone.words == ("common", "public")
    commonest = build_vocabulary([counts], public, num_documents=23, min_df=3, max_size=2)
    assert commonest.words == ("common", "word")


def test_no_way_to_agree_keeps_more_words_than_size():
    counts, public = {"common": 10, "word": 9}, ["common public", "common"]
    for how, words in (("union", ("common", "word")), ("public", ("common",))):
        agreed = build_vocabulary(
            [counts], public, num_documents=23, strategy=how, min_df=1, max_size=len(words)
        )
        assert agreed.words == words


@pytest.mark.parametrize(
    ("rule", "remedy"),
    [
        ({}, "min_df, or a smaller topics.vocabulary.min_client_df"),
        ({"strategy": "union"}, "Try a smaller topics.vocabulary.min_client_df"),
        ({"strategy": "union", "epsilon": 1}, "Try a larger topics.vocabulary.epsilon"),
        ({"strategy": "public"}, "or a larger topics.public_fraction"),
    ],
)
def test_too_few_words_come_with_what_would_make_them_more(rule, remedy):
    topics = TopicsConfig.model_validate({"vocabulary": rule})
    with pytest.raises(QuorumError, match=remedy):
        build_shared_vocabulary({"a": {"word": 9}}, {"a": 9}, ["word"] * 5, topics)


def test_a_client_cannot_end_the_run_by_making_up_words():
    common = {f"word-{number}": 5 for number in range(30)}
    invented = {f"made-up-{number}": 9 for number in range(MAX_VOCAB_SIZE)}
    counts, sizes = {"a": common, "b": common | {"own": 7}, "c": invented}, {"a": 9, "b": 9, "c": 9}
    vocabulary, warnings = build_shared_vocabulary(counts, sizes, ["public"] * 5, TopicsConfig())
    assert set(vocabulary.words) == {*common, "public"}
    assert [w.details for w in warnings] == [{"count": MAX_VOCAB_SIZE + 1}, {"clients": ["c"]}]
    del counts["c"]
    vocabulary, warnings = build_shared_vocabulary(counts, sizes, ["public"] * 5, TopicsConfig())
    assert set(vocabulary.words) == {*common, "public", "own"}
    assert not warnings


def test_a_client_cannot_crowd_out_the_words_of_others_by_making_up_commoner_ones():
    honest = {f"word-{number}": 4 for number in range(30)}
    own = {f"own-{number}": 3 for number in range(20)}
    invented = {f"made-up-{number}": 9 for number in range(1000)}

    def commonest(*counts: dict[str, int]) -> list[str]:
        agreed = build_vocabulary(counts, ["public"] * 5, num_documents=99, min_df=2, max_size=12)
        return [word.partition("-")[0] for word in agreed.words]

    assert commonest(honest, honest, invented).count("made") == 4, "its share of the places"
    assert commonest(honest, honest | own, own).count("word") == 12, "the commonest of all"
    assert commonest(own, {}).count("own") == 11, "places that nobody else wants"


def test_words_survive_packing():
    words = ("Straße", "naïve", "word")
    assert unpack_words(pack_words(words)) == list(words)
    assert unpack_words(pack_words(())) == []


def test_bags_count_the_words_of_the_vocabulary():
    bags = Vocabulary(("a", "b", "c")).to_bow(["c a zzz a", "", "b"])
    assert bags.toarray().tolist() == [[2, 0, 1], [0, 0, 0], [0, 1, 0]]
    assert bags.has_sorted_indices and bags.dtype == np.float32


def distributions(documents: int, words: int, topics: int = 20) -> np.ndarray:
    """Return soft labels at temperature 2 of documents on a few topics."""
    draw = np.random.default_rng(0)
    beta = draw.dirichlet(np.full(words, 0.05), topics)
    theta = draw.dirichlet(np.full(topics, 0.3), documents)
    q = np.sqrt(theta @ beta + 1e-6)
    return (q / q.sum(axis=1, keepdims=True)).astype(np.float32)


def test_an_answer_on_the_papers_corpus_takes_less_than_a_megabyte():
    documents, topics = 3342, 20
    q = distributions(documents, 1696, topics)
    background = mean_distribution(q)
    top = encode_top_k(q, background, 64)
    latents = 2 * documents * topics * 2
    size = sum(a.nbytes for a in (top.ids, top.codes, top.range, background)) + latents
    assert size <= 1_000_000


def test_more_words_mean_a_smaller_error():
    q = distributions(50, 1696)
    background = mean_distribution(q)
    errors = []
    for keep in (16, 64, 1696):
        decoded = decode_top_k(encode_top_k(q, background, keep), background)
        np.testing.assert_allclose(decoded.sum(axis=1), 1, rtol=1e-5)
        assert (decoded >= 0).all()
        errors.append(compression_error(q, decoded))
    for measure in ("kl", "total_variation"):
        assert errors[0][measure] > errors[1][measure] > errors[2][measure] > 0
    assert errors[2]["total_variation"] < 0.02


def test_whatever_the_codes_say_words_off_the_support_stay_at_zero():
    q = np.random.default_rng(0).dirichlet(np.full(20, 0.3), 15)
    q[:, ::2] = 0
    q /= q.sum(axis=1, keepdims=True)
    background = mean_distribution(q)
    top = encode_top_k(q, background, 20)
    for codes in (top.codes, np.full_like(top.codes, 255), np.zeros_like(top.codes)):
        for width in (top.range, np.full_like(top.range, 100)):
            decoded = decode_top_k(replace(top, codes=codes, range=width), background)
            assert (decoded[:, ::2] == 0).all()
            np.testing.assert_allclose(decoded.sum(axis=1), 1, rtol=1e-5)


def test_too_wide_a_vocabulary_says_what_to_do():
    with pytest.raises(ScenarioError, match=r"topics\.upload\.encoding = 'dense'"):
        encode_top_k(np.zeros((1, 70_000)), np.zeros(70_000, np.float32), 4)


def test_topics_go_back_to_the_teachers_as_text():
    beta = np.arange(6.0).reshape(2, 3)
    np.testing.assert_array_equal(decode_beta(encode_beta(beta), 3), beta)
    for text, words in ((encode_beta(beta), 4), ("?", 3), (encode_beta(beta * np.nan), 3)):
        with pytest.raises(ReleaseError, match="beta"):
            decode_beta(text, words)
