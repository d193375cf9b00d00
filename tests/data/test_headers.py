"""A file gives the same table wherever its header is, and however that is spelled."""

from datetime import datetime

import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.readers.files import read_files
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import AllColumns, ColumnNames, respell_columns
from fedkd.data.split.corpus import load_corpus
from fedkd.errors import DataError
from tests.errors import raises

BODY = "63,27.5,ill\n41,22.1,well\n77,30.4,ill\n35,24.9,well\n"
CLEAN = f"age,body mass,label\n{BODY}"
COLUMNS = {"age": ["63", "41", "77", "35"], "body mass": ["27.5", "22.1", "30.4", "24.9"]}
LABELS = ["ill", "well", "ill", "well"]


def with_row_names(text, name):
    header, *rows = text.splitlines(keepends=True)
    return header + "".join(name.format(number) + row for number, row in enumerate(rows))


SAVED = {
    "title": f"Clinic report\n{CLEAN}",
    "padded title": f"Clinic report,,\n,,\n{CLEAN}",
    "title with a comma": f"Clinic report, March 2024\n{CLEAN}".replace("\n", "\r\n"),
    "title on two lines": f'"Clinic\nreport",,\n{CLEAN}',
    "comments": f"# Exported: 2024-03-01\n# By Ann, Bo, Cy\n{CLEAN}",
    "many comments": "# note\n" * 300 + CLEAN,
    "export details": f"Site,North\nExported,2024-03-01\n\n{CLEAN}",
    "empty rows": f"\n,,\n \n{CLEAN}",
    "groups of columns": f"Details,,Outcome\n{CLEAN}",
    "offset": ",,,\n,Report,,\n" + "".join(f",{line}\n" for line in CLEAN.splitlines()),
    "semicolons": "sep=;\nReport, 2024\n" + CLEAN.replace(",", ";"),
    "wrapped heading": f'age,"body\r\nmass",label\n{BODY}',
    "wrapped first heading": f'"age\n","body \nmass",label\n{BODY}',
    "row names and tabs": with_row_names(CLEAN, "p{},").replace(",", "\t"),
    "row names of R": with_row_names(f'"age" "body mass" "label"\n{BODY}', '"{}",').replace(
        ",", " "
    ),
}


def read(tmp_path, text, columns):
    (tmp_path / "a.csv").write_bytes(text.encode())
    table = read_files([tmp_path / "a.csv"], "a.csv", columns)
    return {key: list(cells) for key, cells in table.values.items()}, table.row_errors


@pytest.mark.parametrize("name", SAVED)
def test_header_is_found_with_and_without_known_names_and_under_dp(tmp_path, name):
    everything = COLUMNS | {"label": LABELS}
    assert read(tmp_path, SAVED[name], AllColumns(input_type="table")) == (everything, {})
    by_role = {f"input:{name}": cells for name, cells in COLUMNS.items()} | {"label": LABELS}
    for uses_dp in (False, True):
        columns = ColumnNames(label="label", input_type="table", infer_labels=not uses_dp)
        assert read(tmp_path, SAVED[name], columns) == (by_role, {})


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("a;b\n1,5;2,5\n3,5;4,5\n5,5;6,5\n", ["a", "b"]),
        ("Report, 2024\na;b\n1,5;x\n3,5;y\n5,5;z\n", ["a", "b"]),
        ("Report\nid,2020,2021\nx,1,2\ny,3,4\n", ["id", "2020", "2021"]),
        (",text\n0,one\n1,two\n", ["text"]),
        ("# age,label\n1,a\n2,b\n", ["# age", "label"]),
        ("text,,label\nfine,x,a\npoor,y,b\ngood,z,a\n", ["text", "label"]),
        ("text,label\n\nfine,a\npoor,b\ngood,a\n", ["text", "label"]),
        ("text\tlabel\nfine, yes\ta\npoor, no\tb\ngood, so\ta\n", ["text", "label"]),
        ("a|b|c,a|b|d\n1,2\n", ["a|b|c", "a|b|d"]),
    ],
)
def test_no_row_of_data_is_taken_for_the_header(tmp_path, text, names):
    assert list(read(tmp_path, text, AllColumns())[0]) == names


def test_texts_with_commas_below_a_title_stay_whole(tmp_path):
    values, _ = read(tmp_path, "Tickets\nText\nHello, world\nBye, now\n", ColumnNames())
    assert values == {"text": ["Hello, world", "Bye, now"]}


def test_only_an_extra_field_in_every_row_is_a_row_name(tmp_path):
    columns = ColumnNames(label="label", input_type="table")
    values, errors = read(tmp_path, with_row_names(CLEAN, "p{},"), columns)
    assert values["input:age"] == COLUMNS["age"] and not errors
    decimal_commas = "mass,label\n27,5,ill\n27,1,well\n30,4,ill\n"
    assert list(read(tmp_path, decimal_commas, columns)[1]) == [0, 1, 2]
    assert list(read(tmp_path, f"{CLEAN}p5,1,2,ill\n", columns)[1]) == [4]


@pytest.mark.parametrize("name", ["title", "row names and tabs"])
@pytest.mark.parametrize("row", ["x;label;y;z", "label,age,body mass,x", "1\t2\till", "1|2|3|4|5"])
def test_under_dp_a_first_row_does_not_change_how_the_others_are_read(tmp_path, name, row):
    columns = ColumnNames(label="label", input_type="table", infer_labels=False)
    above, _, below = SAVED[name].partition("label\n")
    values, _ = read(tmp_path, f"{above}label\n{row}\n{below}", columns)
    assert {key: cells[1:] for key, cells in values.items()} == read(
        tmp_path, SAVED[name], columns
    )[0]


def test_repeated_headings_are_numbered_as_by_pandas_unless_they_are_the_label(tmp_path):
    text = "done,age,done,done.1,label\nyes,63,no,x,ill\n"
    values, _ = read(tmp_path, text, AllColumns())
    assert values == pd.read_csv(tmp_path / "a.csv", dtype=str).to_dict("list")
    with raises(DataError, key="data.label_column", value="done"):
        read(tmp_path, text, ColumnNames(label="done", input_type="table"))
    pq.write_table(pa.table([[1], [2]], names=["a", "a"]), tmp_path / "a.parquet")
    table = read_files([tmp_path / "a.parquet"], "a", AllColumns())
    assert table.values == {"a": [1], "a.1": [2]}


def test_letter_case_only_matters_if_both_spellings_are_columns(tmp_path):
    columns = ColumnNames(label="label", input_type="table", inputs=["age", "t", "T"])
    values, _ = read(tmp_path, "T,AGE,t,Label\n1,2,3,a\n", columns)
    assert values == {"input:age": ["2"], "input:t": ["3"], "input:T": ["1"], "label": ["a"]}
    with raises(DataError, key="data.input_columns", value="age"):
        read(tmp_path, "T,AGE,Age,t,label\n1,2,3,4,a\n", columns)


def test_sites_share_a_column_that_one_writes_in_capitals(tmp_path):
    (tmp_path / "north.csv").write_text(CLEAN)
    (tmp_path / "south.csv").write_text(f"AGE,Body Mass,LABEL\n{BODY}")
    files = [str(tmp_path / name) for name in ("north.csv", "south.csv")]
    corpus = load_corpus(DataConfig(source=files, input_type="table"), LabelsConfig(), 0)
    assert corpus.splits["train"].inputs.columns == ("age", "body mass")
    assert not pd.isna(corpus.splits["train"].inputs.numbers).any()


def test_client_rows_take_the_spelling_of_a_job_and_keep_their_keys(tmp_path):
    (tmp_path / "a.csv").write_text("AGE,Ward\n63,x\n")
    rows = read_table(tmp_path / "a.csv", "a", ColumnNames(input_type="table"))[0].inputs
    renamed = respell_columns(rows, ["age", "ward"])
    assert (renamed.columns, renamed.categorical) == (("age", "ward"), ("ward",))
    assert renamed.content_keys() == rows.content_keys()


def test_open_ended_date_of_spark_does_not_overflow(tmp_path):
    dates = [datetime(2020, 1, 1), datetime(9999, 12, 31)]
    file = tmp_path / "stays.parquet"
    options = {"use_deprecated_int96_timestamps": True, "store_schema": False}
    pq.write_table(pa.table({"end": dates}), file, **options)
    assert list(read_files([file], "a", AllColumns(input_type="table")).values["end"]) == dates
