"""Conversion of raw labels to class names."""

import math
from decimal import Decimal
from typing import Any

import pytest

from fedkd.data.readers.cleaning import clean_tables, match_class_names, sort_class_names
from fedkd.data.readers.tables import ColumnNames, RawTable, Table
from fedkd.errors import DataError
from tests.errors import raises


def clean(labels: list[Any], declared: tuple[str, ...] | None = None, **options: Any) -> Table:
    raw = RawTable(("text", "label"), {"text": ["a"] * len(labels), "label": labels})
    columns = ColumnNames("text", "label", None, **options)
    return clean_tables({"train": raw}, {"train": "file"}, columns, declared)[0]["train"]


@pytest.mark.parametrize(
    ("labels", "names"),
    [
        (["007", "7", "07"], "007 7 07"),
        (["0100", "+1", "-1"], "0100 +1 -1"),
        (["9007199254740992", "9007199254740993"], "9007199254740992 9007199254740993"),
        (["9" * 400, "1"], f"{'9' * 400} 1"),
        (["1.0", "2.0"], "1 2"),  # pandas writes integer columns with missing values as floats
        ([1.0, 2, Decimal("3.00")], "1 2 3"),
        ([0.5, "1.10", "v1.0"], "0.5 1.10 v1.0"),
        ([True, False, b"yes"], "True False yes"),
        (["NA", "nan", "null"], "NA nan null"),
    ],
)
def test_raw_labels_convert_to_class_names_without_loss(labels: list[Any], names: str) -> None:
    assert clean(labels).label == tuple(names.split())


@pytest.mark.parametrize("missing", [None, math.nan, "", " "])
def test_missing_label_is_rejected_dropped_or_allowed(missing: object) -> None:
    with raises(DataError, code="bad_rows", value=[2]):
        clean(["a", missing])
    assert clean(["a", missing], on_bad_rows="drop").label == ("a",)
    assert clean(["a", missing], label_required=False).label == ("a", "")


@pytest.mark.parametrize(
    ("labels", "fields"),
    [
        (["1", "1.0", "x"], {"code": "inconsistent_labels", "value": "1.0"}),
        ([["a", "b"]], {"code": "bad_rows", "value": [1]}),
        ([{"a": 1}], {"key": "data.label_column"}),
    ],
)
def test_rejects_inconsistent_or_nested_labels(labels: list[Any], fields: dict) -> None:
    with raises(DataError, **fields):
        clean(labels)


@pytest.mark.parametrize(
    ("labels", "declared", "names"),
    [
        ("0 1", "no yes", "no yes"),
        ("no", "no yes", "no"),
        ("1 2", "1 2 3", "1 2"),  # numeric class names are not indices
        ("0 1", "1 2 3", "? 1"),
        ("0 2", "no yes", "no ?"),
        ("00 01", "no yes", "? ?"),
        ("no maybe", "no yes", "no ?"),
    ],
)
def test_integer_labels_index_non_numeric_class_names(labels, declared, names) -> None:
    mapping = match_class_names(labels.split(), declared.split())
    assert [mapping.get(label, "?") for label in labels.split()] == names.split()


def test_numeric_class_names_sort_by_value() -> None:
    assert sort_class_names(["10", "9", "-1", "0.5"]) == ("-1", "0.5", "9", "10")
    assert sort_class_names(["10", "9", "x"]) == ("10", "9", "x")
