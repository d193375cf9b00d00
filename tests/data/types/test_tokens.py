"""Token IDs depend on nothing but their texts, and the table that remembers them is bounded."""

from itertools import pairwise
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedkd.cache.memory import bypass_memory_caches
from fedkd.data.types import tokens
from fedkd.data.types.tokens import Tokens, recall_tokens
from fedkd.text import tokenize


@pytest.fixture
def split(monkeypatch):
    """Count the texts that an empty table splits."""
    monkeypatch.setattr(tokens, "_TOKENIZER", tokens._TokenTable())
    monkeypatch.setattr(tokens, "tokenize", spy := Mock(side_effect=tokenize))
    return spy


@given(st.lists(st.text("abB ,\n足球กี\x00é", max_size=12), max_size=5))
def test_ids_stand_for_the_tokens_and_bigrams(texts):
    expected = list(map(tokenize, texts))
    found = Tokens.of(texts)
    assert found.to_lists() == expected
    assert found.vocabulary == list(dict.fromkeys(token for row in expected for token in row))
    bigrams = found.bigrams(found.neighbors())
    assert bigrams.to_lists() == [list(map(" ".join, pairwise(row))) for row in expected]


def test_texts_have_no_word_of_earlier_ones(split):
    Tokens.of(["okonkwo has fever", "cough"])
    later = Tokens.of(["cough", "fever"])
    assert (later.vocabulary, later.ids.tolist()) == (["cough", "fever"], [0, 1])
    assert split.call_count == 3


def test_recalling_reads_the_table_and_adds_nothing(split):
    Tokens.of(["A known text"])
    assert recall_tokens("A known text") == ["a", "known", "text"]
    assert recall_tokens("Okonkwo") == recall_tokens("Okonkwo") == ["okonkwo"]
    assert split.call_count == 3


def test_bypassed_table_is_neither_read_nor_written(split):
    Tokens.of(["known"])
    with bypass_memory_caches():
        Tokens.of(["known", "secret"])
        recall_tokens("known")
    Tokens.of(["secret"])
    assert split.call_count == 5


@pytest.mark.parametrize(("limit", "size"), [("WORDS", 3), ("CHARACTERS", 300)])
def test_full_table_forgets_its_texts_and_words(split, monkeypatch, limit, size):
    monkeypatch.setattr(tokens, f"MAX_CACHED_{limit}", size)
    for index in range(20):
        assert Tokens.of([f"word {index}"]).to_lists() == [["word", str(index)]]
        assert max(len(tokens._TOKENIZER._vocabulary), len(tokens._TOKENIZER._texts)) <= 3
