"""Every column of a wide or sparse table takes part in the statistics and in the queries."""

import numpy as np
import pytest

from fedkd.data.schema import DataSchema, draft_schema
from fedkd.data.types.table import TableRows
from fedkd.generators import Perturbation, TableKind
from fedkd.generators.base import SENSITIVITY
from fedkd.generators.histograms import Marginal
from fedkd.votes.row_vectors import RowVectors
from tests.generators.conftest import bounded

WIDTH = 9
SCHEMA = DataSchema.from_dict({"fields": [bounded(f"x{i}", "number", -4, 4) for i in range(WIDTH)]})
LABELS = np.arange(400) % 2


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr("fedkd.generators.tables.kind.MAX_BLOCK_FEATURES", 6)


def rows_with_signal_in(column):
    values = np.random.default_rng(0).normal(size=(WIDTH, len(LABELS))) / 2
    values[column] += 2 * LABELS - 1
    return TableRows.from_arrays({f"x{i}": own for i, own in enumerate(values)}, SCHEMA)


@pytest.mark.parametrize("column", [0, 4, WIDTH - 1])
def test_class_sums_reach_the_classifier_from_any_column(column):
    kind = TableKind(2, SCHEMA)
    rows = rows_with_signal_in(column)
    total = kind.compute(rows, LABELS, Perturbation(b"key"))
    assert kind.gram.dim == 6 and total["sums"].shape == (2, 2 + WIDTH)
    total["histograms"] = np.tile(total["histograms"].mean(axis=0), (2, 1))  # as if noise hid them
    assert (kind.fit(total).predict_proba(rows).argmax(axis=1) == LABELS).mean() > 0.9


def test_sums_of_all_columns_stay_within_the_sensitivity():
    row = TableRows.from_arrays({name: np.array([4.0]) for name in SCHEMA.names}, SCHEMA)
    arrays = TableKind(2, SCHEMA).compute(row, np.array([0]), None)
    norm = np.linalg.norm(np.concatenate([array.ravel() for array in arrays.values()]))
    assert 0.9 * SENSITIVITY < norm <= SENSITIVITY


def test_statistics_do_not_depend_on_the_blocks_of_rows(monkeypatch):
    kind = TableKind(2, SCHEMA)
    whole = kind.compute(rows_with_signal_in(0), LABELS, None)
    monkeypatch.setattr("fedkd.generators.tables.kind.ENCODED_ROWS", 77)
    np.testing.assert_equal(kind.compute(rows_with_signal_in(0), LABELS, None), whole)


def test_every_declared_value_occurs_in_the_queries():
    codes = [f"c{index}" for index in range(300)]
    fields = [bounded("count", "integer", 0, 3), {"name": "code", "constraints": {"enum": codes}}]
    schema = DataSchema.from_dict({"fields": [*fields, bounded("amount", "number", 0, 1)]})
    arrays = {"count": np.zeros(400), "code": np.full(400, "c0", object), "amount": np.zeros(400)}
    kind = TableKind(2, schema)
    total = kind.compute(TableRows.from_arrays(arrays, schema), LABELS, Perturbation(b"key"))
    drawn = kind.fit(total).sample(12_000, seed=0).arrays()
    assert set(drawn["count"]) == {0, 1, 2, 3} and set(drawn["code"]) == set(codes)
    assert (drawn["count"] == 0).mean() > 0.98 and (drawn["code"] == "c0").mean() > 0.5
    assert 0.01 < (drawn["amount"] > 0).mean() < 0.05


def test_free_text_keeps_every_word_of_five_rows():
    common = [f"w{index}" for index in range(1200)]
    notes = [f"{' '.join(common)} own{row}" + " rare" * (row < 4) for row in range(5)]
    schema = draft_schema([{"note": notes}])
    assert {cells.word for cells in TableKind(2, schema).columns} == set(common)


@pytest.mark.parametrize("has_dp", [False, True])
def test_classifier_reads_words_only_if_no_teachers_follow(has_dp):
    notes = np.array(["the patient is well", "the patient is ill"], object)[LABELS]
    column = {"name": "note", "freeText": True, "vocabulary": ["ill", "well"]}
    schema = DataSchema.from_dict({"fields": [column]})
    rows = TableRows.from_arrays({"note": notes}, schema)
    kind = TableKind(2, schema, moments=1 if has_dp else 2)
    generator = kind.fit(kind.compute(rows, LABELS, None), 0)
    assert (np.ptp(generator.predict_proba(rows)[:, 1]) > 0.5) == has_dp
    assert set(generator.sample(200, seed=0).arrays()["note"]) >= {"ill", "well"}


@pytest.mark.parametrize("declared", [{"vocabulary": ["cough", "fever"]}, {}])
def test_votes_read_each_word_of_a_free_text(declared):
    schema = DataSchema.from_dict({"fields": [{"name": "note", "freeText": True, **declared}]})
    notes = np.array(["Cough, fever", "cough", ""], object)
    rows = TableRows.from_arrays({"note": notes}, schema)
    assert (RowVectors(rows).encode(rows) > 0).tolist() == [[1, 1], [1, 0], [0, 0]]


def test_matching_a_sparse_columns_mean_does_not_overshoot():
    schema = DataSchema.from_dict({"fields": [bounded("count", "integer", 0, 2)]})
    (cells,) = TableKind(1, schema).columns
    probs = np.array([[0.997, 0.003, 0, 0]])
    marginal = Marginal(cells, 170 * probs, 16.0, probs[0] > 0, probs)
    values = np.array([-1.0, 0, 1, 0])
    matched = marginal.match_sums(values, np.array([-0.93 * 170]), 10.0, np.array([170.0]))
    assert 0.003 < matched.probs[0, 1] <= 0.07
