"""Columns that are declared relative to a nearly equal one: drafts, validation and conversion."""

import numpy as np
import pandas as pd
import pytest

from fedkd.data.schema import DataSchema, apply_schema, differences, draft_schema, report_findings
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError
from fedkd.generators import TableKind
from fedkd.models.tabular.inspection import describe_features
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.errors import raises

NAN = np.nan
NUM_ROWS = 400
START = {"name": "start", "type": "integer", "constraints": {"minimum": 0, "maximum": 5000}}
GAP = {"field": "start", "minimum": 0, "maximum": 20}
END = {"name": "end", "type": "integer", "relativeTo": GAP}
SCHEMA = DataSchema.from_dict({"fields": [END, START], "missingValues": ["", "-999"]})


def intervals(schema=SCHEMA):
    rng = np.random.default_rng(0)
    start = rng.integers(0, 5000, NUM_ROWS)
    table = {"end": start + rng.integers(0, 21, NUM_ROWS), "start": start}
    return TableRows.from_arrays(apply_schema(schema, table)[0], schema)


def gaps(rows):
    return rows.numbers[:, 0] - rows.numbers[:, 1]


def references(table):
    return {c.name: c.relative_to.field for c in draft_schema([table]).fields if c.relative_to}


@pytest.mark.slow
def test_draft_relates_each_nearly_equal_column_to_the_most_complete_one():
    rng = np.random.default_rng(0)
    day = pd.Timestamp("2018-01-01") + pd.to_timedelta(rng.integers(0, 1800, NUM_ROWS), "D")
    balance = rng.lognormal(8, 1, NUM_ROWS)
    table = pd.DataFrame({f"noise{index}": rng.normal(3000, 3000, NUM_ROWS) for index in range(30)})
    table["discharged"] = day + pd.to_timedelta(rng.integers(3, 21, NUM_ROWS), "D")
    table["admitted"] = day
    table["operated"] = day + pd.to_timedelta(rng.integers(0, 3, NUM_ROWS), "D")
    table["opening"] = balance
    table["closing"] = balance + rng.normal(0, 50, NUM_ROWS)
    table.loc[::4, "discharged"] = pd.NaT
    table.loc[7, "closing"] = 1e9  # a typing error
    expected = {"discharged": "admitted", "operated": "admitted", "closing": "opening"}
    assert references(table) == expected
    schema = DataSchema.from_dict(draft_schema([table]).to_dict())
    assert not any(finding.is_violation for finding in apply_schema(schema, table)[1])


@pytest.mark.parametrize(
    "pair",
    [
        lambda x, noise: (x, x + 0.2 * noise),
        lambda x, noise: (x, 2.2 * x + 0.01 * noise),
        lambda x, noise: (x, x),
        lambda x, noise: (x, x + 273.15),
        lambda x, noise: (x * (x > 1.3), noise * (x > 1.3)),
        lambda x, noise: ((x > 0) * 1, (x > 0.2) * 1),
        lambda x, noise: (np.append(x, 1e6), np.append(noise, 1e6 + 1)),
        lambda x, noise: (np.where(x > 0, NAN, x), np.where(noise > 0, NAN, x + 0.01 * noise)),
        lambda x, noise: ([f"${v:.2f}" for v in 100 * x], [f"€{v:.2f}" for v in 100 * x + noise]),
    ],
    ids=[
        "correlated",
        "scaled",
        "copy",
        "shifted copy",
        "mostly zero",
        "binary",
        "shared outlier",
        "often missing",
        "other unit",
    ],
)
def test_draft_leaves_other_related_columns_alone(pair):
    first, second = pair(*np.random.default_rng(0).normal(size=(2, NUM_ROWS)))
    assert not references({"first": first, "second": second})


def test_draft_aligns_the_rows_of_sites_that_lack_a_column():
    complete = intervals().to_python()
    assert draft_schema([complete[["start"]][:50], complete])["end"].relative_to.field == "start"


@pytest.mark.parametrize(
    "fields",
    [
        [END],
        [END | {"relativeTo": {"field": "end"}}],
        [END, START | {"relativeTo": {"field": "end"}}],
        [END, START, {"name": "later", "type": "number", "relativeTo": {"field": "end"}}],
        [END, {"name": "start", "type": "date"}],
        [END, {"name": "start", "type": "boolean"}],
        [END | {"type": "string"}, {"name": "start"}],
        [END | {"unit": "kg"}, START | {"unit": "lb"}],
        [END | {"relativeTo": GAP | {"minimum": 30}}, START],
    ],
    ids=["unknown", "itself", "cycle", "chain", "date", "boolean", "strings", "units", "range"],
)
def test_invalid_reference_is_refused(fields):
    with raises(DataError, key="data.schema", mentions=["end"]):
        DataSchema.from_dict({"fields": fields})


def test_difference_outside_its_range_is_a_violation_that_a_repair_clips():
    table = {"start": [100, 100, 100, None], "end": [105, 90, 150, 7]}
    columns, findings = apply_schema(SCHEMA, table, repair=True)
    assert columns["end"].tolist() == [105, 100, 120, 7]
    assert [(finding.column, finding.count) for finding in findings] == [("end", 2)]
    with raises(DataError, value="end", code="schema_difference_out_of_range"):
        report_findings(findings, "a.csv", repaired=False)
    rows = TableRows.from_arrays(apply_schema(SCHEMA, table)[0], SCHEMA)
    (finding,) = TableRows.check_coverage({}, {"new": rows}, {})
    assert (finding.problem.code, finding.count) == ("outside_schema", 2)


def test_rounding_error_of_a_difference_is_no_violation():
    end = {"name": "end", "type": "number", "relativeTo": GAP | {"maximum": 0.3}}
    schema = DataSchema.from_dict({"fields": [end, START | {"type": "number"}]})
    assert not apply_schema(schema, {"start": [100.1], "end": [100.4]})[1]


def test_column_is_read_on_its_own_if_its_reference_is_no_input():
    assert SCHEMA.select(["end"])["end"].relative_to is None
    assert SCHEMA.select(["start", "end"])["end"] == SCHEMA["end"]


def test_generator_needs_the_range_of_the_difference():
    end = END | {"relativeTo": {"field": "start"}, "constraints": START["constraints"]}
    with raises(DataError, value="end", code="undeclared_domain"):
        TableKind(2, DataSchema.from_dict({"fields": [end, START]}))


def test_generator_learns_the_difference_and_draws_original_values():
    rows = intervals()
    labels = (gaps(rows) > 10) * 1
    kind = TableKind(2, SCHEMA)
    generator = kind.fit(kind.compute(rows, labels))
    assert (generator.predict_proba(rows).argmax(axis=1) == labels).mean() > 0.9
    assert set(gaps(generator.sample(2000, seed=0))) == set(range(21))


def test_mixing_the_cells_of_rows_keeps_differences_in_their_range():
    rows = intervals()
    rng = np.random.default_rng(0)
    for mixed in (rows.augment(500, rng), rows.content_free(500, rng)):
        assert set(gaps(mixed)) <= set(range(21))


@pytest.mark.slow
def test_models_encode_the_difference_like_a_column_that_holds_it():
    table = {"end": [105, 4020, None, 7, 9], "start": [100, 4000, 3, None, -999]}
    plain = {"name": "end", "type": "integer", "constraints": {"minimum": 0, "maximum": 20}}
    oracle = DataSchema.from_dict({"fields": [plain, START], "missingValues": ["", "-999"]})
    expected = TableEncoder.from_schema(oracle).transform(table | {"end": [5, 20, *[None] * 3]})
    encoder = TableEncoder.from_schema(SCHEMA)
    np.testing.assert_array_equal(encoder.transform(table), expected)
    onnxruntime = pytest.importorskip("onnxruntime")
    session = onnxruntime.InferenceSession(encoder.to_onnx().SerializeToString())
    (exported,) = session.run(None, {"numbers": pd.DataFrame(table).to_numpy(np.float64)})
    np.testing.assert_allclose(exported, expected, atol=1e-6)


def test_feature_is_named_after_the_difference():
    assert describe_features(TableEncoder.from_schema(SCHEMA))[0].name == "end - start"


def test_wide_table_finds_distant_pairs_without_comparing_all_columns(monkeypatch):
    monkeypatch.setattr(differences, "MAX_COMPARED_COLUMNS", 32)
    rng = np.random.default_rng(0)
    arrays = {f"g{index}": rng.normal(size=60) for index in range(200)}
    arrays |= {f"h{index}": arrays[f"g{index}"] + rng.normal(0, 0.04, 60) for index in range(40)}
    schema = DataSchema.from_dict({"fields": [{"name": name, "type": "number"} for name in arrays]})
    assert differences.find_nearly_equal(schema, arrays) == {f"h{i}": f"g{i}" for i in range(40)}
    assert max(map(len, differences._neighborhoods(np.array(list(arrays.values()))))) <= 32
