"""Files of Excel, Stata and SAS give the values that their programs show."""

import json
from datetime import date, datetime

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pyreadstat
import pytest

from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import MAX_CLASSES, build_label_space
from fedkd.data.readers import csv_files, limits, tables
from fedkd.data.readers.files import read_files
from fedkd.data.readers.sources import find_client_files, read_table
from fedkd.data.readers.tables import AllColumns, ColumnNames
from fedkd.errors import DataError, ScenarioError
from tests.errors import raises
from tests.workbooks import write_workbook

TABLE = [["Age", "dose\n(mg)", "label"], [63, 0.5, 1], [41, "<3", 0], ["", "", ""], [77, "", 1]]


def cells(file, columns=None):
    table = read_files([file], file.name, columns or AllColumns(input_type="table"))
    return {name: list(values) for name, values in table.values.items()}


def test_sheet_is_read_like_a_csv_file_with_typed_cells(tmp_path):
    file = write_workbook(tmp_path / "a.XLSX", data=[["Clinic report"], [], *TABLE])
    assert cells(file) == {"Age": [63, 41, 77], "dose (mg)": [0.5, "<3", None], "label": [1, 0, 1]}
    table, _ = read_table(file, "a", ColumnNames(label="LABEL", input_type="table", inputs=["age"]))
    assert (table.label, list(table.inputs)) == (("1", "0", "1"), [(63,), (41,), (77,)])
    write_workbook(file, data=[["seen", 2020], [date(2021, 8, 21), 1]])
    assert cells(file) == {"seen": [datetime(2021, 8, 21)], "2020": [1]}


def test_several_sheets_of_data_are_named_but_notes_and_hidden_sheets_are_ignored(tmp_path):
    sheets = {"notes": [["Exported"], ["today"]], "empty": [], "north": TABLE, "south": TABLE[:2]}
    with raises(DataError, code="several_sheets", value=["north", "south"], file="a.xlsx"):
        cells(write_workbook(tmp_path / "a.xlsx", **sheets))
    assert cells(write_workbook(tmp_path / "a.xlsx", hidden=["north"], **sheets))["Age"] == [63]


def test_stata_values_get_their_labels_even_if_these_are_partial_or_repeated(tmp_path):
    frame = pd.DataFrame({"children": [0, 3, np.nan], "why": np.int8([1, 8, 9])})
    frame["dose"] = np.float32([0.1, 2, np.nan])
    labels = {"children": {3: "three or more"}, "why": {1: "work", 8: "other", 9: "other"}}
    frame.to_stata(tmp_path / "a.dta", write_index=False, value_labels=labels)
    assert cells(tmp_path / "a.dta") == {
        "children": [0, "three or more", None],
        "why": ["work", "other", "other"],
        "dose": [0.1, 2, None],
    }


@pytest.mark.parametrize("version", [5, 8])
def test_sas_transport_file_keeps_zeros_dates_texts_and_its_last_row(tmp_path, version):
    columns = {"dose": [0, 1.5, 2, None], "note": ["a long description é", "x", "y", "z"]}
    frame = pd.DataFrame(columns).assign(seen=date(2020, 1, 2))
    pyreadstat.write_xport(frame, str(tmp_path / "a.xpt"), file_format_version=version)
    assert cells(tmp_path / "a.xpt") == columns | {"seen": [datetime(2020, 1, 2)] * 4}


@pytest.mark.parametrize("suffix", tables.IMPORTED_SUFFIXES)
def test_damaged_file_is_named(tmp_path, suffix):
    (tmp_path / f"a{suffix}").write_text("age,label\n" * 200)
    with raises(DataError, code="unreadable_file", file=f"a{suffix}"):
        cells(tmp_path / f"a{suffix}")


def test_directory_has_no_site_for_a_lock_file_or_the_source_of_an_export(tmp_path):
    for name in ("north.csv", "north.xlsx", "south.xlsx", "~$south.xlsx", "west.dta"):
        (tmp_path / name).touch()
    names = [file.name for file in find_client_files(tmp_path)]
    assert names == ["north.csv", "south.xlsx", "west.dta"]


@pytest.mark.parametrize("suffix", [".csv", ".jsonl", ".parquet"])
@pytest.mark.parametrize("input_type", ["text", "table"])
def test_long_cell_is_refused_or_under_dp_costs_only_its_row(
    tmp_path, monkeypatch, suffix, input_type
):
    monkeypatch.setattr(limits, "MAX_CELL_LENGTH", 20)
    monkeypatch.setattr(limits, "MAX_LABEL_LENGTH", 5)
    frame = pd.DataFrame({"text": ["é" * 20, "x" * 21, "fine"], "label": ["a", "b", "c" * 6]})
    file = tmp_path / f"a{suffix}"
    frame.to_csv(tmp_path / "a.csv", index=False)
    frame.to_json(tmp_path / "a.jsonl", orient="records", lines=True)
    pq.write_table(pa.table(frame), tmp_path / "a.parquet")
    with raises(DataError, code="long_cell", value=2, file=file.name, mentions="20"):
        cells(file, ColumnNames(label="label", input_type=input_type))
    private = ColumnNames(label="label", input_type=input_type, infer_labels=False)
    assert sorted(read_files([file], "a", private).row_errors) == [1, 2]


@pytest.mark.parametrize("cell", ["x" * 60, '"' + "x\n" * 30 + '"'])
def test_long_csv_row_is_refused_before_it_is_parsed(tmp_path, monkeypatch, cell):
    monkeypatch.setattr(csv_files, "MAX_ROW_LENGTH", 50)
    (tmp_path / "a.csv").write_text(f"text,label\nfine,a\n{cell},b\n")
    with raises(DataError, code="unreadable_file", file="a.csv", mentions="50"):
        cells(tmp_path / "a.csv", ColumnNames(label="label"))


def test_deeply_nested_json_is_refused_or_under_dp_costs_only_its_row(tmp_path):
    lines = [json.dumps({"text": "fine"}), '{"text": ' + "[" * 50_000 + "]" * 50_000 + "}"]
    (tmp_path / "a.jsonl").write_text("\n".join(lines))
    (tmp_path / "a.json").write_text(f"[{','.join(lines)}]")
    for name in ("a.json", "a.jsonl"):
        with raises(DataError, code="unreadable_file", file=name, mentions="100"):
            cells(tmp_path / name, ColumnNames())
    private = ColumnNames(infer_labels=False)
    assert list(read_files([tmp_path / "a.jsonl"], "a", private).row_errors) == [1]


def test_too_many_columns_are_refused_unless_some_are_selected(tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "MAX_COLUMNS", 2)
    (tmp_path / "a.csv").write_text("a,b,c\n1,2,3\n")
    for columns in (AllColumns(), ColumnNames(input_type="table")):
        with raises(DataError, code="too_many_columns", value=3, file="a.csv"):
            cells(tmp_path / "a.csv", columns)
    selection = ColumnNames(input_type="table", inputs=["b"])
    assert cells(tmp_path / "a.csv", selection) == {"input:b": ["2"]}


def test_too_many_classes_are_refused():
    with raises(ScenarioError, code="too_many_classes", value=MAX_CLASSES + 1):
        build_label_space(LabelsConfig(), list(map(str, range(MAX_CLASSES + 1))))


def test_short_and_wide_table_is_read_alike_without_arrow(tmp_path, monkeypatch):
    (tmp_path / "a.csv").write_text('a,b,c\n1, x,"2,5"\n,y,3\n')
    expected = {"a": ["1", ""], "b": ["x", "y"], "c": ["2,5", "3"]}
    assert cells(tmp_path / "a.csv") == expected
    monkeypatch.setattr(csv_files, "_MANY_COLUMNS", 2)
    monkeypatch.delattr(csv_files, "read_regular_csv")
    assert cells(tmp_path / "a.csv") == expected
