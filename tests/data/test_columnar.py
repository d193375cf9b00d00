"""Arrow's reader, coded categories and lazily expanded features, against plain Python."""

import csv
import hashlib
import io
import json
import struct

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedkd.data.readers.arrow import read_regular_csv, scalar_cells
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.samples import Samples
from fedkd.data.schema import DataSchema
from fedkd.data.types.storage import decode_inputs, encode_inputs, write_dataset
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError
from fedkd.models.tabular.mlp import MLP
from fedkd.models.tabular.preprocessing import TableEncoder
from fedkd.models.training.rare_features import drop_rare_features
from tests.errors import raises


def table(**columns):
    return TableRows.from_columns(columns, "rows", None)


def read(path, **options):
    return read_table(path, "rows", ColumnNames(input_type="table", **options))[0].inputs


def test_files_that_arrow_accepts_are_split_as_by_the_csv_module():
    rng = np.random.default_rng(0)
    fields = ["1", "", " x", "é ", '"a,b"', '"a\nb"', '"a""b"', '""', ' "a"', '" a"', '"a"b', '"a']
    num_accepted = 0
    for rows in rng.choice(fields, (300, 2, 2)):
        text = "a,b\r\n" + "\n".join(map(",".join, rows))
        if columns := read_regular_csv(text.encode(), ["a", "b"], ","):
            _, *expected = csv.reader(io.StringIO(text), skipinitialspace=True, strict=True)
            assert list(map(list, zip(*columns, strict=True))) == expected
            num_accepted += 1
    assert num_accepted > 30


@pytest.mark.parametrize("row", ["", ",", " , ", "A,b", "5,x,y"])
def test_irregular_rows_are_left_out(tmp_path, row):
    (tmp_path / "t.csv").write_text(f"a,b\n1,u\n{row}\n2,v\n")
    assert [b for _, b in read(tmp_path / "t.csv", on_bad_rows="drop")] == ["u", "v"]


@pytest.mark.parametrize(("cell", "value"), [("", np.nan), ("?", np.nan), ("1,5", 1.5), ("7 ", 7)])
def test_one_late_odd_cell_leaves_the_other_numbers_exact(tmp_path, cell, value):
    numbers = np.random.default_rng(0).lognormal(0, 20, 300).tolist()
    (tmp_path / "t.csv").write_text("".join(f"{x};b\n" for x in ["a", *numbers]) + f"{cell};c")
    np.testing.assert_array_equal(read(tmp_path / "t.csv").numbers[:, 0], [*numbers, value])


def test_no_parser_is_tried_and_abandoned_under_dp(tmp_path, monkeypatch):
    monkeypatch.delattr("fedkd.data.readers.csv_files.read_regular_csv")
    monkeypatch.delattr("fedkd.columns.strings.cast_numbers")
    (tmp_path / "t.csv").write_text("a,b\n1.0,u\n")
    rows = read(tmp_path / "t.csv", infer_types=False, infer_labels=False)
    schema = DataSchema.from_dict({"fields": [{"name": "a", "type": "number"}]})
    assert list(rows.apply(schema)[0]) == [(1.0,)]
    assert rows.content_keys() == [hashlib.sha256(b"['1', 'u']").hexdigest()]


def test_keys_and_their_file_are_those_that_earlier_budgets_recorded(tmp_path):
    rows = table(x=list(range(600)), a=["it's"] * 600, b=["é"] * 600)
    contents = (struct.pack("<d", x) + b"""["it's", '\\xe9']""" for x in range(600))
    keys = [hashlib.sha256(content).hexdigest() for content in contents]
    assert any(key.endswith("00") for key in keys), "NumPy strips trailing zeros from bytes"
    file = tmp_path / "private.jsonl"
    write_dataset(file, rows, label=[1] * 600)
    assert file.read_text() == "".join(json.dumps({"key": k, "label": 1}) + "\n" for k in keys)
    stored = Samples.read(file).inputs
    assert stored[300:].concat([rows[:300]]).content_keys() == keys[300:] + keys[:300]
    assert decode_inputs(encode_inputs(stored)).content_keys() == keys


def test_tables_stored_by_earlier_versions_still_load(tmp_path):
    file = tmp_path / "private.jsonl"
    file.write_text('{"key": "k", "label": 1}\n')
    content = b"table".ljust(64) + b'[["x", "a"], ["a"], [["u"]]]\n' + struct.pack("<d", 2)
    file.with_suffix(".inputs").write_bytes(content)
    assert list(Samples.read(file).inputs) == [(2.0, "u")]


def test_stored_rows_have_no_trace_of_other_categories(tmp_path):
    def stored(rows):
        write_dataset(tmp_path / "rows.jsonl", rows)
        return (tmp_path / "rows.inputs").read_bytes()

    ward = pd.Categorical(["rabies", "flu", "cold", "flu"], ["unused", "rabies", "flu", "cold"])
    pd.DataFrame({"ward": ward}).to_parquet(tmp_path / "t.parquet")
    rows = read(tmp_path / "t.parquet")
    assert b"unused" not in stored(rows)
    assert stored(rows[2:]) == stored(table(ward=["cold", "flu"]))
    common = drop_rare_features(MLP(), rows, 2)
    assert stored(common) == stored(table(ward=["<rare>", "flu"] * 2))


def test_wide_indicators_are_expanded_per_batch():
    levels = [f"v{index}" for index in range(1000)]
    field = {"name": "a", "type": "string", "constraints": {"enum": levels}}
    encoder = TableEncoder.from_schema(DataSchema.from_dict({"fields": [field]}))
    features = encoder.encode({"a": [*levels * 5, "unknown"]})
    assert not isinstance(features, np.ndarray)
    expected = [np.eye(1001)[7], np.zeros(1001), np.eye(1001)[999]]
    np.testing.assert_array_equal(features[np.array([3007, 5000, 999])], expected)


@pytest.mark.parametrize("kind", [pa.date32(), pa.timestamp("ms", "No/Where")], ids=str)
def test_impossible_dates_fail_while_the_file_is_read(tmp_path, kind):
    pq.write_table(pa.table({"a": pa.array([1, 2**30], kind)}), tmp_path / "t.parquet")
    with raises(DataError, code="unreadable_file"):
        read(tmp_path / "t.parquet", infer_types=False)


def test_null_among_float32_cells_is_nan():
    cells = scalar_cells(pa.chunked_array([[0.1, None]], pa.float32()))
    np.testing.assert_equal(list(cells), [0.1, np.nan])
