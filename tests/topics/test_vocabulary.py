"""The words of documents, their way to the server, and the selection of a vocabulary."""

from collections import Counter

import numpy as np
import pytest
from sklearn.feature_extraction.text import TfidfVectorizer

from fedkd.errors import DataError, ReleaseError
from fedkd.generators.word_sketch import WordSketch
from fedkd.topics.config import PreprocessingConfig, VocabularyConfig
from fedkd.topics.data.vocabulary import Vocabulary, select_vocabulary
from fedkd.topics.data.words import Documents
from fedkd.topics.encoder import vectorize
from tests.errors import raises
from tests.topics.synthetic import themed_texts

SKETCH = WordSketch(200, 600)
NO_DOCUMENTS = Documents([], [])


def read(*texts, people=(), **settings):
    return Documents.read(texts, PreprocessingConfig(**settings), people)


@pytest.mark.parametrize("apostrophe", ["'", "’"])
def test_contractions_leave_no_stumps(apostrophe):
    text = "I don't know. They didn't, she ISN'T, we won't, you'll, they've, Ada's. Doesn t, dont."
    assert read(text.replace("'", apostrophe)).words == [["know", "ada"]]
    assert read("Don won").words == [["don", "won"]]


def test_two_letter_words_are_kept():
    assert read("The EU, AI and X of UK").words == [["eu", "ai", "uk"]]
    assert read("The EU, law and X", min_word_length=3).words == [["law"]]


def test_links_are_not_words_but_stay_in_the_text_unlike_tags():
    text = "<b>Fish</b> &amp; chips: https://example.org/menu"
    assert read(text).texts == ["Fish & chips: https://example.org/menu"]
    assert read(text).words == [["fish", "chips"]]


def test_preprocessed_words_are_taken_as_they_are():
    documents = read(("The raw text", "the C++ x"))
    assert (documents.texts, documents.words) == (["The raw text"], [["the", "C++", "x"]])


def test_thresholds_count_people_and_frequencies_count_documents():
    documents = read("rare rare shared", "rare shared", "shared", people=["ann", "ann", "bob"])
    assert documents.frequencies() == {"rare": 2, "shared": 3}
    assert documents.without_rare_words(2).words == [["shared"]] * 3


def test_sum_of_sketches_decodes_to_the_total_counts():
    rng = np.random.default_rng(0)
    words = [*(f"word{index}" for index in range(300)), "सरकार", "足球", "я" * 30]
    clients = [
        {str(word): int(rng.integers(1, 50_000)) for word in rng.choice(words, 200, replace=False)}
        for _ in range(3)
    ]
    total = sum(SKETCH.encode(counts, counts) for counts in clients)
    expected = sum(map(Counter, clients), Counter())
    assert SKETCH.decode(total) == SKETCH.decode(total % 2**32) == (expected, True)


def test_count_that_a_sketch_cannot_hold_is_lowered_by_one():
    assert SKETCH.decode(SKETCH.encode(["fee"], {"fee": 8192})) == ({"fee": 8191}, True)


def test_word_list_cannot_have_inflated_counts_or_other_values():
    table = SKETCH.encode(["card", "fee"], {"card": 7, "fee": 9})
    assert SKETCH.is_word_list(table, max_count=9)
    assert not SKETCH.is_word_list(table, max_count=8)
    assert not SKETCH.is_word_list(-table, max_count=9)
    table[0, 3] += 1
    assert not SKETCH.is_word_list(table, max_count=9)


def test_vocabulary_has_the_most_frequent_words_within_the_limits():
    private = {f"w{count}": count for count in range(1, 31)}

    def selected(public=NO_DOCUMENTS, **limits):
        words = select_vocabulary(private, 40, public, VocabularyConfig(**limits)).words
        return sorted(int(word[1:]) for word in words)

    assert selected() == list(range(5, 21))
    assert selected(min_df=9, max_df=0.6) == list(range(9, 25))
    assert selected(max_size=10) == list(range(11, 21))
    assert selected(read("w3", "w3 w3")) == [3, *range(5, 22)]
    with raises(DataError, key="topics.vocabulary", code="vocabulary_too_small", value=9):
        selected(min_df=12)


def test_vectors_are_the_tfidf_of_scikit_learn():
    documents = read(*themed_texts({"ice": 9, "sun": 5})["text"], "")
    vocabulary = Vocabulary.of(documents.frequencies(), len(documents))
    expected = TfidfVectorizer(analyzer=list, binary=True).fit_transform(documents.words)
    actual = vectorize(documents, vocabulary, None)
    np.testing.assert_allclose(actual.toarray(), expected.toarray(), atol=1e-6)


def test_vocabulary_survives_its_message():
    vocabulary = Vocabulary.of({"café": 1, "足球": 2, "c++": 3}, 3)
    received = Vocabulary.from_arrays(vocabulary.to_arrays())
    assert received.words == vocabulary.words and received.idf.tolist() == vocabulary.idf.tolist()


@pytest.mark.parametrize(
    ("words", "idf"),
    [("a a", [1, 1]), ("a <b>", [1, 1]), ("a b", [1]), ("a b", [1, 0]), ("x" * 61, [1])],
)
def test_invalid_vocabulary_is_refused(words, idf):
    with raises(ReleaseError, key="vocabulary"):
        Vocabulary.from_arrays(Vocabulary(tuple(words.split()), np.array(idf)).to_arrays())
