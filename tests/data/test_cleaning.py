"""Labels keep their names, whatever holds them."""

from __future__ import annotations

import math
from decimal import Decimal
from typing import Any

import pytest

from fedkd.data.readers.cleaning import clean_tables, match_class_names, sort_class_names
from fedkd.data.readers.tables import ColumnNames, RawTable, Table
from fedkd.errors import DataError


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
        (["1.0", "2.0"], "1 2"),  # as pandas writes integers beside missing ones
        ([1.0, 2, Decimal("3.00")], "1 2 3"),
        ([0.5, "1.10", "v1.0"], "0.5 1.10 v1.0"),
        ([True, False, b"yes"], "True False yes"),
        (["NA", "nan", "null"], "NA nan null"),
    ],
)
def test_labels_keep_their_names(labels: list[Any], names: str) -> None:
    assert clean(labels).label == tuple(names.split())


@pytest.mark.parametrize("missing", [None, math.nan, "", " "])
def test_what_is_missing_is_no_label(missing: object) -> None:
    with pytest.raises(DataError, match="1 row of file with no label: 2"):
        clean(["a", missing])
    assert clean(["a", missing], on_bad_rows="drop").label == ("a",)
    assert clean(["a", missing], label_required=False).label == ("a", "")


@pytest.mark.parametrize(
    ("labels", "told"),
    [(["1", "1.0", "x"], "'1.0' to be spelt like '1'"), ([["a"]], "lists"), ([{"a": 1}], "tables")],
)
def test_a_column_that_is_no_label_column_is_refused(labels: list[Any], told: str) -> None:
    with pytest.raises(DataError, match=told):
        clean(labels)


@pytest.mark.parametrize(
    ("labels", "declared", "names"),
    [
        ("0 1", "no yes", "no yes"),
        ("no", "no yes", "no"),
        ("1 2", "1 2 3", "1 2"),  # names that are numbers are no positions
        ("0 1", "1 2 3", "? 1"),
        ("0 2", "no yes", "no ?"),
        ("00 01", "no yes", "? ?"),
        ("no maybe", "no yes", "no ?"),
    ],
)
def test_integers_count_declared_names_that_are_words(labels, declared, names) -> None:
    known = match_class_names(labels.split(), declared.split())
    assert [known.get(label, "?") for label in labels.split()] == names.split()


def test_numbers_are_sorted_by_value() -> None:
    assert sort_class_names(["10", "9", "-1", "0.5"]) == ("-1", "0.5", "9", "10")
    assert sort_class_names(["10", "9", "x"]) == ("10", "9", "x")
