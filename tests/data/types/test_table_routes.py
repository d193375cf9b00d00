"""A table gives the same predictions and warnings, whichever form it has."""

import warnings

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import fedkd
from fedkd.app.run.student_predictions import write_predictions
from fedkd.columns.dataframes import from_records
from fedkd.data.schema import DataSchema, draft_schema
from fedkd.errors import ArgumentError
from tests.errors import raises

RNG = np.random.default_rng(0)
LONG = 2**60
ROWS = pd.DataFrame(
    {
        "age": RNG.uniform(30, 80, 60).round(1),
        " ward": pd.Categorical(LONG + np.arange(60) % 2),
        "seen": [f"2024-03-{1 + row % 28:02}" for row in range(60)],
    }
)
PROBS = np.eye(2)[np.arange(60) % 2]
RECORDS = [
    {"age": 71.5, " ward": LONG + 1, "seen": "2024-03-02", "visit": LONG + 7},
    {"seen": "2024-03-09", " ward": LONG, "age": 35.0, "visit": None},
    {"age": 50.0, " ward": None, "seen": "2024-03-20", "visit": LONG + 9},
]


def distill(transfer=ROWS, **options):
    return fedkd.distill([PROBS], transfer, input_column=list(ROWS), epochs=3, **options)


@pytest.mark.slow
@pytest.mark.parametrize("name", [" ward", "ward", "ward "])
@pytest.mark.filterwarnings(
    "ignore:Models read .* only as earlier",
    "ignore:The column .* is read as dates",
    "ignore:One column nearly determines",
    "ignore:Missing, but never in",
)
def test_every_route_gives_the_same_predictions(name, tmp_path):
    student = distill()
    student.save(tmp_path / "student")
    arrow = pa.Table.from_pylist(RECORDS).rename_columns(["age", name, "seen", "visit"])
    frame = arrow.to_pandas(types_mapper=pd.ArrowDtype)
    expected = student.predict_proba(pd.DataFrame(RECORDS, dtype=object))[:, 1]
    assert expected[0] != student.predict_proba([RECORDS[0] | {" ward": LONG}])[0, 1]
    for table in (arrow, frame, arrow.to_pylist(), arrow.to_pydict()):
        np.testing.assert_allclose(student.predict_proba(table)[:, 1], expected, rtol=1e-6)
    pq.write_table(arrow, tmp_path / "new.parquet")
    frame.to_csv(tmp_path / "new.csv", index=False)
    frame.astype(object).to_json(tmp_path / "new.json", orient="records")
    for file in tmp_path.glob("new.*"):
        write_predictions(tmp_path / "student", [str(file)], tmp_path / "out.csv")
        written = pd.read_csv(tmp_path / "out.csv", dtype={"visit": str})
        np.testing.assert_allclose(written.iloc[:, -1], expected, rtol=1e-5)
        assert written.visit.dropna().tolist() == [str(LONG + 7), str(LONG + 9)]
        assert name.strip() not in written


@pytest.mark.parametrize("missing", [None, np.nan])
@pytest.mark.parametrize("integer", [int, np.int64])
def test_long_ids_in_dicts_are_exact_beside_any_missing_value(integer, missing):
    ids = from_records([{"id": integer(LONG + 1)}, {"id": missing}])["id"]
    assert int(ids[0]) == LONG + 1 and ids.isna().tolist() == [False, True]


@pytest.mark.parametrize("first", [LONG, -LONG])
@pytest.mark.parametrize("dtype", ["int64", "Int64", str])
def test_repeated_long_ids_are_distinct_categories_with_any_dtype(dtype, first):
    frame = pd.DataFrame({"store": first + np.arange(30) % 3}).astype(dtype)
    assert set(draft_schema([frame])["store"].levels) == {str(first + i) for i in range(3)}


def test_fit_reads_files_frames_and_dicts_as_one_table(tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.app.api.fit._run", lambda scenario, *_, **__: fedkd.plan(scenario))
    monkeypatch.chdir(tmp_path)
    frame = pd.DataFrame({"age": ROWS.age, " dose": ROWS.age % 7, " ill": PROBS[:, 0] > 0})
    frame.to_csv("a.csv", index=False)
    plan = fedkd.fit(["a.csv", frame, pa.table(frame), frame.to_dict("records")], " ill")
    assert len(plan.clients) == 4
    assert not {"schema_absent", "unused_columns"} & {w.code for w in plan.warnings}


def test_sole_column_of_vectors_is_refused_as_such(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    frame = pd.DataFrame({"embedding": list(RNG.normal(size=(60, 3))), "label": PROBS[:, 0]})
    with raises(ArgumentError, code="nested_values", value="embedding"):
        fedkd.fit([frame, frame], "label")


@pytest.mark.parametrize(
    ("has_schema", "day", "expected"),
    [
        (False, "2024-04-02", set()),
        (False, "2024-11-01", {"out_of_range"}),
        (True, "2025-01-01", {"out_of_range"}),
    ],
)
@pytest.mark.filterwarnings(
    "ignore:Models read .* only as earlier",
    "ignore:The column .* is read as dates",
    "ignore:One column nearly determines",
)
def test_later_dates_warn_as_numbers_do(has_schema, day, expected):
    schema = DataSchema.from_dict(draft_schema([ROWS]).to_dict()) if has_schema else None
    student = distill(schema=schema)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        student.predict(ROWS.assign(seen=day))
    notices = [warning.message.args[0] for warning in caught]
    assert {notice.code for notice in notices} == expected
    assert all(day in notice for notice in notices)
