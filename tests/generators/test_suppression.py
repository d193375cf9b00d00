"""Without DP, a client's message has no small cells and does not determine anyone's values."""

from __future__ import annotations

import numpy as np
import pytest

from benchmarks.quality.statistic_attacks import Dataset, Setting, attack
from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.generators import EmbeddingKind, Suppression, TableKind, TextKind
from tests.generators.conftest import bounded, make_case


@pytest.mark.parametrize("rows_per_person", [1, 3])
@pytest.mark.parametrize("size", [15, 40, 200])
def test_every_histogram_cell_is_empty_or_has_five_people(size, rows_per_person):
    case = make_case("table", size)
    rows = np.repeat(np.arange(size), rows_per_person)
    histograms = case.compute(rows, groups=rows.astype(str))["histograms"] / case.kind.unit
    assert histograms[histograms > 0].min() >= 5 * rows_per_person
    assert histograms.sum() == len(rows) * len(case.kind.columns)


@pytest.mark.parametrize("groups", [list("abcd") * 25, ["a"] * 90 + list("bcdefghijk")])
def test_class_of_few_people_or_one_dominant_person_is_withheld(case, groups):
    rows = np.arange(0, 300, 3)
    assert all(array.any() for array in case.compute(rows).values())
    assert not any(array.any() for array in case.compute(rows, groups=groups).values())


def test_word_of_two_people_is_withheld_even_if_the_server_asks_for_it():
    kind = TextKind(1, ("common", "secret"))
    texts = ["common secret"] * 4 + ["common"] * 8
    arrays = kind.compute(texts, np.zeros(12, int), groups=list("aabbccddeeff"))
    assert (arrays["counts"] / kind.unit).tolist() == [[12, 12, 0]]


def test_withheld_word_leaves_no_trace_in_the_counts_of_other_words():
    texts = [f"patient name{index} was admitted" for index in range(40)]
    labels = np.arange(40) % 2
    for word in ("name7", "nobody"):
        kind = TextKind(2, (word, "was"), max_words=2)
        assert (kind.compute(texts, labels)["counts"] // kind.unit).tolist() == [[20, 0, 20]] * 2


def test_counts_of_a_word_do_not_depend_on_the_rest_of_the_vocabulary():
    texts = ["first second"] + ["first"] * 5 + ["second"] * 5  # A difference would isolate one.
    kinds = (TextKind(1, words, max_words=1) for words in (("second",), ("second", "first")))
    alone, together = (kind.compute(texts, np.zeros(11, int))["counts"][0, 1] for kind in kinds)
    assert alone == together


@pytest.mark.parametrize("cell", [(0, 0), (0, 1), (1, 0), (1, 1)])
def test_second_moments_hide_a_rare_pair_of_values(cell):
    schema = DataSchema.from_dict({"fields": [bounded(f"x{i}", "integer", 0, 1) for i in range(2)]})
    kind = TableKind(1, schema)
    x, y = cell
    common = [(x, 1 - y), (1 - x, y), (1 - x, 1 - y)] * 40
    # Both tables have the same histograms, but only the first has anyone in the cell.
    tables = [[*common, cell, (1 - x, 1 - y)], [*common, (x, 1 - y), (1 - x, y)]]
    first, second = (TableRows.from_python(np.array(table), "rows") for table in tables)
    labels = np.zeros(122, int)
    for suppression, is_hidden in [(None, False), (Suppression(), True)]:
        moments = [kind.compute(rows, labels, suppression)["moments"] for rows in (first, second)]
        assert np.array_equal(*moments) == is_hidden


def test_sparse_feature_does_not_expose_the_only_person_who_has_it():
    embeddings = np.random.default_rng(0).normal(size=(500, 20))
    embeddings[:, 0] = 5 * (np.arange(500) == 0)
    kind = EmbeddingKind(1, 20, 20)
    for suppression, is_exposed in [(None, True), (Suppression(), False)]:
        moments = kind.compute(embeddings, np.zeros(500, int), suppression)["moments"]
        row = kind.gram.decode(moments)[0, 1:]
        assert (np.corrcoef(row, embeddings[0, 1:])[0, 1] > 0.7) == is_exposed


def test_clients_of_any_size_add_up_to_a_shrunk_covariance():
    rng = np.random.default_rng(0)
    features = rng.normal(size=(2020, 8)) + rng.normal(size=(2020, 1))
    labels = np.zeros(2020, int)
    parts = np.split(np.arange(2020), [1000, *range(1010, 2020, 10)])
    gram = sum(Suppression().gram(features[rows], labels[rows], rows) for rows in parts)
    exact = features.T @ features
    np.testing.assert_allclose(np.diag(gram), np.diag(exact), rtol=0.02)
    # The large client gives half of each covariance, and the small ones' means a twentieth.
    np.testing.assert_allclose((gram / exact)[np.triu_indices(8, 1)], 0.55, atol=0.07)


@pytest.mark.parametrize("name", ["table", "embeddings"])
def test_subspace_and_reconstruction_attacks_need_unsuppressed_moments(name):
    rng = np.random.default_rng(0)
    values = rng.normal(size=(600, 60))
    fields = [bounded(f"x{index}", "number", -4, 4) for index in range(60)]
    data = Dataset(EmbeddingKind(2, 60, 60), values, np.arange(600) % 2)
    if name == "table":
        kind = TableKind(2, DataSchema.from_dict({"fields": fields}))
        data = data._replace(kind=kind, inputs=TableRows.from_python(values, "rows"))
    control = attack(data, Setting(15, None), 45)
    assert control["subspace"] > 0.99 and control["reconstruction"] < 0.1
    assert attack(data, Setting(15, Suppression()), 45)["reconstruction"] > 0.6
    noisy = attack(data, Setting(15, None, noise_multiplier=3.73), 90)
    assert max(noisy["membership"], noisy["subspace"]) < 0.65


@pytest.mark.parametrize("is_opposite", [False, True])
def test_two_flags_that_differ_in_one_person_do_not_reveal_that_persons_row(is_opposite):
    rng = np.random.default_rng(0)
    flag = np.arange(300) % 2
    near_copy = np.append(1, flag[1:]) ^ is_opposite
    features = np.column_stack([flag, near_copy, rng.normal(size=(300, 4))])
    labels = rng.integers(2, size=300)

    def attack(gram):
        ones = features[:, 2:].sum(axis=0)
        return (ones - gram[1, 2:] if is_opposite else gram[1, 2:]) - gram[0, 2:]

    np.testing.assert_allclose(attack(features.T @ features), features[0, 2:])
    released = Suppression().gram(features, labels, np.arange(300))
    np.testing.assert_allclose(attack(released), 0, atol=1e-9)
