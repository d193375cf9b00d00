"""A model that is trained without rare features cannot depend on them."""

import numpy as np
import pytest

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import TextPairs, Texts
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.terms import MIN_STOCK_PHRASE_COPIES
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.training.rare_features import drop_rare_features

COMMON = ["mild fever today", "mild cough today", "fever and cough", "and today declined"]


def features(inputs, groups=(), num_features=2**18):
    """Return everything that training sees: the vocabulary, its weights and the samples."""
    model = BagOfWords(num_features=num_features)
    kept = drop_rare_features(model, inputs, 2, groups)
    built = model.build(2, seed=0, fit_inputs=kept)
    matrix = built.featurize(kept).matrix.toarray()
    return built.features.buckets.tolist(), built.features.idf.tolist(), matrix.tolist()


@pytest.mark.parametrize("num_features", [4, 2**18], ids=["collisions", "default"])
@pytest.mark.parametrize(
    ("rare", "without"),
    [
        ("cough okonkwo", "cough"),
        ("cough mild", "mild . cough"),  # Only the bigram is rare.
        ("cough feverish", "fever . cough"),
        ("cough fevertoday", "fever . cough"),  # A word leaves one stem, and not all of its parts.
        ("cough fever7", "cough"),  # An ID has no stem.
    ],
)
def test_rare_word_or_bigram_leaves_at_most_one_shared_stem(rare, without, num_features):
    first, second = (Texts([*COMMON, text]) for text in (rare, without))
    assert features(first, num_features=num_features) == features(second, num_features=num_features)


def test_rare_words_of_two_people_count_through_their_stem():
    first, second = (Texts(texts) for texts in (["declined", "declining"], ["declin", "declin 1"]))
    assert features(first) == features(second)
    assert features(first, "aa") == features(Texts(["", ""]))


def test_frequency_counts_people():
    first, second = (
        Texts([*COMMON, *(f"cough {name} {visit}" for visit in range(3))])
        for name in ("okonkwo", "ivanova")
    )
    assert features(first, "abcdeee") == features(second, "abcdeee")
    assert features(first, "abcdeef") != features(second, "abcdeef")


def test_text_pairs_lose_their_rare_words():
    pairs = [(text, "fever") for text in COMMON]
    first, second = (TextPairs([*pairs, (name, "fever")]) for name in ("okonkwo", "ivanova"))
    assert features(first) == features(second)


def test_nothing_is_lost_if_every_ngram_is_common():
    texts = Texts(COMMON * MIN_STOCK_PHRASE_COPIES)
    built = BagOfWords().build(2, seed=0, fit_inputs=texts)
    assert features(texts)[2] == built.featurize(texts).matrix.toarray().tolist()


def test_table_loses_rare_categories_and_words_even_if_the_schema_declares_them():
    note = {"name": "note", "freeText": True, "vocabulary": ["fever", "okonkwo", "ivanova"]}
    ward = {"name": "ward", "constraints": {"enum": ["north", "okonkwo", "ivanova"]}}
    schema = DataSchema.from_dict({"fields": [note, ward]})
    encoder = TableEncoder.from_schema(schema)

    def encode(name):
        cells = {"note": ["Fever", "a fever", f"{name}: fever"], "ward": ["north", "north", name]}
        rows, _ = TableRows.from_columns(cells, "rows", None).apply(schema)
        return encoder.transform(drop_rare_features(BagOfWords(), rows, 2))

    np.testing.assert_array_equal(encode("okonkwo"), encode("ivanova"))
    assert encode("okonkwo").sum(axis=1).tolist() == [2, 2, 1]
