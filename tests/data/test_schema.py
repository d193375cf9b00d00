"""The data schema as a library: its JSON, drafting, and application to tables."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from fedkd.data.schema import DataSchema, apply_schema, draft_schema, report_findings
from fedkd.errors import DataError
from tests.errors import raises

NAN = np.nan
AGE = {"name": "age", "type": "integer", "constraints": {"minimum": 0, "maximum": 120}}
WARD = {"name": "ward", "constraints": {"enum": ["01", "NA", "east"]}}
SCHEMA = DataSchema.from_dict({"fields": [AGE, WARD], "missingValues": ["", "-999"]})


def read(column, cells):
    return apply_schema(DataSchema(fields=(column,)), {column.name: cells})[0][column.name]


@pytest.mark.parametrize(
    ("cells", "expected"),
    [
        (["98.5%", "7 %", ""], [0.985, 0.07, NAN]),
        (["$1,200.50", "-$3", "($40.00)"], [1200.5, -3, -40]),
        (["1.200,50 €", "3,00 €", "2.000 €"], [1200.5, 3, 2000]),
        (["1,200", "35", "12,000,000"], [1200, 35, 12e6]),
        (["1.250", "70,5"], [1250, 70.5]),
        (["0,5", "1,095"], [0.5, 1.095]),
        (["1970-01-03", "1970-01-01T18:00:00+06:00", None], [2, 0.5, NAN]),
        (["02/01/1970", "13/01/1970"], [1, 12]),
        (["02/01/1970", "01/13/1970"], [31, 12]),
        (["3 Jan 1970"], [2]),
        ([pd.Timestamp("1969-12-31"), pd.NaT], [-1, NAN]),
        ([90.5, 110, -999, -999.0, "unknown"], [90.5, 110, NAN, NAN, NAN]),
        ([97, 98.5, 99, 99], [97, 98.5, 99, 99]),
        ([-1, -1, 0.5, 1], [-1, -1, 0.5, 1]),
    ],
)
def test_drafted_column_reads_its_cells(cells, expected):
    column = draft_schema([{"x": cells}])["x"]
    np.testing.assert_array_equal(read(column, cells), expected)


@pytest.mark.parametrize(
    ("name", "cells", "kind"),
    [
        ("thal", [3, 6, 7] * 5, "category"),
        ("pain", [1, 2, 3, 4] * 5, "number"),
        ("blood_type", [1, 2, 3, 4] * 5, "category"),
        ("zipCode", list(range(10_000, 10_020)) * 5, "category"),
        ("visits", list(range(20)) * 5, "number"),
        ("smoker", [True, False] * 5, "number"),
        ("bed", [f"A{n}" for n in range(30)], "category"),
        ("band", ["18-24", "25-34", "65+"], "category"),
        ("notes", [f"seen again on day {n}" for n in range(30)], "text"),
    ],
)
def test_kind_of_column_is_detected(name, cells, kind):
    assert draft_schema([{name: cells}])[name].kind == kind


def test_draft_hides_extremes_and_rare_values_and_accepts_its_tables(tmp_path):
    first = {"age": [23, 87.5] * 5, "job": ["cook"] * 9 + ["senator"]}
    second = {"age": [41] * 6, "notes": [f"seen by doctor name{n} today" for n in range(6)]}
    draft_schema([first, second]).write(file := tmp_path / "schema.json")
    schema = DataSchema.read(file)
    assert schema == draft_schema([pd.DataFrame(first), pa.table(second)])
    assert schema.is_drafted and schema["age"].bounds == (20, 90)
    assert schema["job"].levels == ("cook",)
    assert schema["notes"].vocabulary == ("by", "doctor", "seen", "today")
    assert not any(f.is_violation for t in (first, second) for f in apply_schema(schema, t)[1])


def test_findings_count_each_problem_and_repair_fixes_them():
    table = {
        "age": ["30", "130", "old", "-999.0", "2.6", "-4"],
        "ward": [1, "NA", None, "west", "-999", "east"],
        "id": range(6),
    }
    columns, findings = apply_schema(SCHEMA, table, repair=True)
    np.testing.assert_array_equal(columns["age"], [30, 120, NAN, NAN, 3, 0])
    assert columns["ward"].tolist() == ["01", "NA", "", "", "", "east"]
    assert {(f.column, f.kind): f.count for f in findings} == {
        ("id", "extra"): 6,
        ("age", "missing_code"): 1,
        ("age", "invalid"): 1,
        ("age", "out_of_range"): 2,
        ("age", "fractional"): 1,
        ("ward", "missing_code"): 1,
        ("ward", "unknown_category"): 1,
    }
    assert len(report_findings(findings, "a.csv", repaired=True)) == len(findings)
    assert apply_schema(SCHEMA, table)[0]["age"][1] == 130


def test_violation_names_the_file_column_and_count():
    findings = apply_schema(SCHEMA, {"age": [500] * 17})[1]
    with raises(DataError, value="age", code="schema_out_of_range", mentions=["a.csv", "17"]):
        report_findings(findings, "a.csv", repaired=False)


@pytest.mark.parametrize(
    ("field", "where"),
    [
        ({"constraints": {"maximun": 3}}, "age.constraints.maximun"),
        ({"constraints": {"minimum": 3, "maximum": 1}}, "age"),
        ({"type": "geopoint"}, "age.type"),
        ({"type": "date"}, "age"),
    ],
)
def test_invalid_descriptor_is_located(field, where):
    with raises(DataError, key="data.schema", value=where):
        DataSchema.from_dict({"fields": [AGE | field]})


def test_table_schema_2_categories_and_annotations_are_read():
    field = {"name": "cp", "type": "integer", "categories": [{"value": 1, "label": "typical"}, 2]}
    schema = DataSchema.from_dict({"$schema": "x", "fields": [field | {"dc:source": "ECG"}]})
    assert (schema["cp"].kind, schema["cp"].levels) == ("category", ("1", "2"))
