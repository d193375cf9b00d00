"""Cells as laboratories, registries and surveys export them."""

from itertools import combinations, permutations

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

from fedkd.data.readers.cleaning import to_target
from fedkd.data.schema import DataSchema, apply_schema, draft_schema
from fedkd.data.schema.units import refuse_mixed_units
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError
from fedkd.generators.tables.kind import schema_generator
from fedkd.models.tabular.inspection import describe_features
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.errors import raises

NUMBERS = [str(number) for number in range(10, 46)]
RNG = np.random.default_rng(0)


def active(schema, cells):
    """Return the names of the indicators that each cell of the column "x" sets."""
    encoder = TableEncoder.from_schema(schema)
    features = describe_features(encoder)
    return [
        {
            feature.name
            for feature, on in zip(features, row, strict=True)
            if on and feature.is_indicator
        }
        for row in encoder.transform({"x": cells})
    ]


@pytest.mark.parametrize(
    ("cell", "limit"),
    [("<3", 3), ("> 89", 89), ("≥60", 60), ("<=0.5", 0.5), ("89 or older", 89), ("90+", 90)],
)
def test_limit_is_read_as_its_number_in_inputs_and_labels(cell, limit):
    table = {"x": [*map(str, range(1, 90)), *[cell] * 40]}
    assert apply_schema(draft_schema([table]), table)[0]["x"][-1] == limit
    assert to_target([cell]).tolist() == [limit]


def test_limit_has_its_columns_notation():
    table = {"x": [f"{number},5 mg/L" for number in NUMBERS] + ["< 0,5 mg/L"] * 9}
    assert apply_schema(draft_schema([table]), table)[0]["x"][-1] == 0.5


@pytest.mark.parametrize(
    "cells",
    [
        ["<=50K", ">50K"],
        ["<30", ">30", "NO"],
        ["0", "1", "2+"],
        [*map(str, range(1, 23)), "X", "Y"],
    ],
)
def test_brackets_and_chromosomes_stay_categories(cells):
    assert set(draft_schema([{"x": cells * 5}])["x"].levels) == set(cells)


@pytest.mark.parametrize("code", ["99999", "-9", "-200", "[Not Available]", "#NULL!", ".a"])
def test_code_or_word_among_numbers_has_an_indicator_that_a_blank_lacks(code):
    schema = draft_schema([{"x": NUMBERS * 2 + [code] * 90}])
    assert schema["x"].kind == "number" and schema["x"].bounds == (10, 50)
    expected = [set(), {"x is missing"}, {"x is missing", f"x = {code}"}]
    assert active(schema, ["20", "", code.upper()]) == expected


def test_word_of_one_person_is_not_listed():
    table = {"x": NUMBERS + ["see Dr. Lee"] * 9, "person": [*range(36), *[36] * 9]}
    column = draft_schema([table], group="person")["x"]
    assert (column.kind, column.special_values) == ("number", ())


def test_code_among_category_codes_is_a_category():
    schema = draft_schema([{"x": [3, 6, 7, 99] * 10}])
    assert schema["x"].levels == ("3", "6", "7", "99")


def test_synthetic_rows_have_special_values_and_items():
    dose = {"name": "dose", "type": "number", "specialValues": ["99", "Refused"]}
    dose["constraints"] = {"minimum": 0, "maximum": 5}
    codes = {"name": "codes", "delimiter": ";", "vocabulary": ["I10", "E11.9", "heart failure"]}
    schema = DataSchema.from_dict({"fields": [dose, codes]})
    rows = schema_generator(schema, 2).sample(2000, 0)
    encoder = TableEncoder.from_schema(schema)
    names = [feature.name for feature in describe_features(encoder)]
    rates = dict(zip(names, encoder.transform(rows).mean(axis=0), strict=True))
    for name in (
        "dose = 99",
        "dose = Refused",
        "codes contains e11.9",
        "codes contains heart failure",
    ):
        assert 0.01 < rates[name] < 0.1


def test_own_models_get_a_special_number_as_the_file_has_it():
    table = {"x": NUMBERS + ["99999", "Refused"] * 5}
    rows, _ = TableRows.from_columns(table, "a.csv", None).apply(draft_schema([table]))
    np.testing.assert_array_equal(rows.to_python().x[-2:], [99999, np.nan])
    assert rows.hashes[-1] != rows.hashes[-2]


@pytest.mark.parametrize("delimiter", [";", "|", ", "])
def test_list_of_diagnoses_is_a_set(delimiter):
    codes = ["E11.9", "I10", "I50.1", "J44.1", "N10", "N18.3"]
    cells = [delimiter.join(RNG.choice(codes, RNG.integers(1, 5), False)) for _ in range(99)]
    found = active(draft_schema([{"x": cells}]), [f"i10{delimiter}Z99{delimiter}E11.9"])
    assert found == [{"x contains e11.9", "x contains i10"}]


def diagnoses(delimiter, codes=("E11.9", "I10", "I50.1", "J44.1", "N10", "N18.3")):
    return [delimiter.join(items) for size in (1, 2, 3) for items in permutations(codes, size)]


@pytest.mark.parametrize("delimiters", [";", ";,", "|;"])
def test_each_site_and_later_file_may_have_its_own_delimiter(delimiters):
    schema = draft_schema([{"x": diagnoses(delimiter)} for delimiter in delimiters])
    assert len(schema.fields[0].vocabulary) == 6
    found = active(schema, ["I10;N10", "I10, N10", "I10|N10"])
    assert found == [{"x contains i10", "x contains n10"}] * 3


def test_comma_in_an_item_is_no_delimiter():
    cells = diagnoses(";", ["diabetes, type 1", "diabetes, type 2", "asthma", "gout", "copd"])
    found = active(draft_schema([{"x": cells}]), ["diabetes, type 2|gout"])
    assert found == [{"x contains diabetes, type 2", "x contains gout"}]


@pytest.mark.parametrize("cell", ["I10 N10", "['I10', 'N10']", "I10/N10"])
def test_known_items_in_another_notation_are_refused(cell):
    table = {"x": diagnoses(";")}
    schema = TableRows.from_columns(table, "a", None).apply(draft_schema([table]))[0].schema
    assert len(TableRows.from_columns({"x": ["Z99 Z98"] * 5}, "b", None).conform(schema, "b")) == 5
    with raises(DataError, code="unreadable_column", value="x", mentions=["';' between"]):
        TableRows.from_columns({"x": [cell] * 5}, "b", None).conform(schema, "b")


def test_integers_in_a_column_of_dates_are_refused():
    table = {"x": [f"2021-03-{day:02}" for day in range(1, 29)]}
    schema = TableRows.from_columns(table, "a", None).apply(draft_schema([table]))[0].schema
    for cells in (np.arange(44280, 44290), list(range(44280, 44290))):
        with raises(DataError, code="unreadable_column", mentions=["are not dates"]):
            TableRows.from_columns({"x": cells}, "b", None).conform(schema, "b")


def test_unit_at_only_one_site_is_refused():
    tables = [{"x": NUMBERS * 3}, {"x": [f"{number}0 lb" for number in NUMBERS] * 3}]
    with raises(DataError, code="mixed_units", mentions=["'no unit' and 'lb'"]):
        refuse_mixed_units(tables, ["x"])


def test_two_ticked_boxes_are_no_decimal_number():
    cells = [*"123456789", *map(",".join, combinations("123456789", 2))]
    assert active(draft_schema([{"x": cells * 2}]), ["2,7"]) == [{"x contains 2", "x contains 7"}]


@pytest.mark.parametrize(
    ("cells", "kind"),
    [
        ([f"{n / 10:g}".replace(".", ",") for n in range(10, 99)], "number"),
        ([f"{n / 10:g}".replace(".", ",") for n in range(0, 21)], "number"),
        ([f"{n:,}" for n in range(100, 9000, 100)], "number"),
        (["Cher", *(f"{last}, {first}" for last in "ABCDE" for first in "vwxyz")], "category"),
    ],
)
def test_decimal_commas_thousands_and_names_are_no_sets(cells, kind):
    assert draft_schema([{"x": cells * 5}])["x"].kind == kind


@pytest.mark.parametrize(("name", "last"), [("x", "V57"), ("diag_1", "250.8")])
def test_icd_9_codes_are_categories(name, last):
    codes = [*map(str, range(400, 440)), "250.01", last]
    assert set(draft_schema([{name: codes * 5}])[name].levels) == set(codes)


@pytest.mark.parametrize("convert", [dict, pd.DataFrame, pa.table])
def test_bytes_are_text(convert):
    assert draft_schema([convert({"x": [b"N", b"Y"] * 5})])["x"].levels == ("N", "Y")


def test_stored_schema_with_the_representation_of_bytes_still_reads_them():
    schema = DataSchema.from_dict({"fields": [{"name": "x", "categories": ["b'N'", "b'Y'"]}]})
    assert apply_schema(schema, {"x": [b"Y", "N"]})[0]["x"].tolist() == ["b'Y'", "b'N'"]


def test_letter_case_only_tells_categories_apart_within_a_site():
    north = {"smoker": ["yes", "no"] * 10, "gene": ["AA", "Aa", "aa", "aa"] * 5}
    south = {"smoker": ["YES", "No"] * 10, "gene": ["Aa"] * 20}
    schema = draft_schema([north, south])
    assert (schema["smoker"].levels, schema["gene"].levels) == (("no", "yes"), ("AA", "Aa", "aa"))
    assert apply_schema(schema, south)[0]["smoker"][:2].tolist() == ["yes", "no"]


def test_encodings_of_accents_and_spaces_are_one_category():
    table = {"x": ["café noir", "cafe\u0301 noir", "café\xa0noir", "thé"] * 5}
    schema = draft_schema([table])
    assert schema["x"].levels == ("café noir", "thé")
    assert apply_schema(schema, table)[0]["x"][:3].tolist() == ["café noir"] * 3


def site(name, unit):
    return {"hb": NUMBERS, name: [unit] * len(NUMBERS)}


@pytest.mark.parametrize(
    "tables",
    [
        [site("hb_unit", "g/dL"), site("hb_unit", "mmol/L")],
        [site("hb_unit", 1), site("hb_unit", 2)],
        [site("Units", "kg"), site("Units", "lbs")],
        [site("einheit", "g/dL"), site("einheit", "g/L")],
        [{"hb": [f"{number} {unit}" for number in NUMBERS]} for unit in ("g/dL", "mmol/L")],
        [{"hb": [f"{unit}{number}" for number in NUMBERS for unit in "$€"]}],
    ],
)
def test_different_units_are_refused(tables):
    with raises(DataError, code="mixed_units", value="hb", mentions=["np.where"]):
        refuse_mixed_units(tables, ["hb"])


@pytest.mark.parametrize(
    "tables",
    [
        [site("hb_unit", "µmol/L"), site("hb_unit", "umol/l")],
        [site("unit", "ICU"), site("unit", "ward")],
        [site("care_unit", 1), site("care_unit", 2)],
        [site("sex", "M"), site("sex", "F")],
        [{"hb": [f"{number}{seat}" for number in NUMBERS for seat in "CDF"]}],
    ],
)
def test_wards_seats_and_spellings_are_no_other_units(tables):
    assert refuse_mixed_units(tables, ["hb"]) is None
