"""Office files give what their owner sees, while saved models and budgets read them as before."""

from dataclasses import replace
from datetime import datetime

import numpy as np
import pandas as pd
import pyreadstat
import pytest

from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.readers.files import read_files
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import AllColumns, ColumnNames
from fedkd.data.schema import Column, DataSchema, apply_schema, draft_schema
from fedkd.data.schema.cells import has_ambiguous_dates
from fedkd.data.schema.extension import can_follow, extend_draft
from fedkd.data.split.corpus import load_corpus
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.table import TableRows
from fedkd.errors import DataError
from tests.errors import raises
from tests.workbooks import Xml, write_workbook

PRIVATE = ColumnNames(input_type="table", infer_types=False, infer_labels=False, on_bad_rows="drop")
STALE = '<calcPr fullCalcOnLoad="1"/>'
DAYS = pd.date_range("2021-03-01", periods=60)
SINCE_1970 = list(range(18687, 18747))


def cells(file, **options):
    table = read_files([file], file.name, AllColumns(input_type="table", **options))
    return {name: list(values) for name, values in table.values.items()}


def predicted(schema, **columns):
    spec = InputSpec.of(TableRows.from_arrays(apply_schema(schema, columns)[0], schema))
    return spec.read(pd.DataFrame(columns), "inputs").numbers[:, 0].tolist()


def test_merged_cells_have_their_value_in_every_row_but_titles_and_notes_do_not_spread(tmp_path):
    rows = [["Report"], ["ward", "a", "b"], ["north", 1, 2], ["", 3, ""], ["Checked by Ada"]]
    file = write_workbook(tmp_path / "a.xlsx", merged=["A1:C1", "A3:A4", "B4:C4", "A5:C5"], s=rows)
    ward = ["north", "north", "Checked by Ada"]
    assert cells(file) == {"ward": ward, "a": [1, 3, None], "b": [2, 3, None]}
    assert cells(file, literal=True)["ward"] == ["north", None, "Checked by Ada"]


def test_a_budget_recognizes_rows_by_their_stored_cells(tmp_path):
    rows = [["ward", "age"], ["north", 61], ["", 35]]
    plain, _ = read_table(write_workbook(tmp_path / "a.xlsx", s=rows), "a", PRIVATE)
    file = write_workbook(tmp_path / "b.xlsx", merged=["A2:A3"], s=rows)
    merged, _ = read_table(file, "b", PRIVATE)
    assert merged.inputs.content_keys() == plain.inputs.content_keys()
    schema = DataSchema(fields=(Column(name="ward"), Column(name="age", type="number")))
    assert list(merged.inputs[[1]].apply(schema)[0]) == [("north", 35)]


@pytest.mark.parametrize(("result", "settings"), [("", ""), ("<v/>", ""), ("<v>0</v>", STALE)])
def test_formula_without_a_result_is_named_or_under_dp_costs_only_its_row(
    tmp_path, result, settings
):
    rows = [["age", "dose"], [61, 2], [35, Xml(f'<c r="B3"><f>A3/2</f>{result}</c>')]]
    file = write_workbook(tmp_path / "a.xlsx", settings=settings, s=rows)
    with raises(DataError, code="uncomputed_formula", value="B3"):
        cells(file)
    assert list(read_files([file], "a", PRIVATE).row_errors) == [1]
    unused = ColumnNames(input_type="table", inputs=["age"])
    assert list(read_table(file, "a", unused)[0].inputs) == [(61,), (35,)]


@pytest.mark.parametrize("settings", ["", STALE])
def test_zero_and_an_empty_string_are_results_of_formulas(tmp_path, settings):
    formulas = ['"><f>1-1</f><v>0</v>', '"><f t="shared"/><v>4</v>', '" t="str"><f>""</f><v></v>']
    rows = [[1, Xml(f'<c r="B{row}{rest}</c>')] for row, rest in enumerate(formulas, 2)]
    file = write_workbook(tmp_path / "a.xlsx", settings=settings, s=[["a", "b"], *rows])
    assert cells(file)["b"] == [0, 4, None]


@pytest.mark.parametrize(("address", "corner"), [("A1048576", "B1048576"), ("XFD9000", "XFD9000")])
def test_stray_cell_far_beyond_the_data_is_named_but_an_empty_one_is_ignored(
    tmp_path, address, corner
):
    rows = [["a", "b"], [1, 2]]
    file = write_workbook(tmp_path / "a.xlsx", s=[*rows, [Xml(f'<c r="{address}"><v>1</v></c>')]])
    with raises(DataError, code="sheet_too_large", value=corner):
        cells(file)
    write_workbook(file, s=[*rows, [Xml(f'<c r="{address}" s="1"/>')]])
    assert cells(file) == {"a": [1], "b": [2]}


SPACE = 't="inlineStr"><is><t> </t></is>'


@pytest.mark.parametrize(
    "stray",
    [
        f'</row><row r="1048576"><c {SPACE}</c>',
        f"<c r='A1048576' {SPACE}</c>",
        f'<c\nr = "a1048576" {SPACE}</c>',
        '<x:c r="A1048576"><!-- a comment --><x:v>1</x:v></x:c>',
    ],
)
def test_extent_is_found_however_a_cell_is_written(tmp_path, stray):
    file = write_workbook(tmp_path / "a.xlsx", s=[[f"c{n}" for n in range(90)], [Xml(stray)]])
    with raises(DataError, code="sheet_too_large", value="CL1048576"):
        cells(file)


def test_sheets_that_are_each_small_enough_count_together(tmp_path):
    sheet = [["a", "b"], [Xml('<c r="B200000"><v>1</v></c>')]]
    with raises(DataError, code="sheet_too_large"):
        cells(write_workbook(tmp_path / "a.xlsx", one=sheet, two=sheet))


@pytest.mark.parametrize("pattern", ["%d/%m/%Y", "%m/%d/%y", "%d.%m.%Y"])
def test_dates_that_a_spreadsheet_has_half_swapped_are_refused(tmp_path, pattern):
    def load(spell):
        rows = [[spell(day.date()), day.day, "ab"[day.day % 2]] for day in DAYS]
        file = write_workbook(tmp_path / "a.xlsx", s=[["seen", "x", "label"], *rows])
        return load_corpus(
            DataConfig(source=str(file), input_type="table", test_size=0), LabelsConfig(), 0
        )

    def swap(day):
        return day.replace(month=day.day, day=day.month) if day.day <= 12 else f"{day:{pattern}}"

    with raises(DataError, code="swapped_dates", value="seen"):
        load(swap)
    with raises(DataError, code="swapped_dates", value="seen"):
        predicted(draft_schema([{"seen": list(DAYS)}]), seen=[swap(day) for day in DAYS])
    mixed = load(lambda day: day if day.day % 2 else f"{day:{pattern}}")
    assert mixed.splits["train"].inputs.numbers[:, 0].tolist() == SINCE_1970


def test_labels_of_a_count_leave_it_a_number_unless_they_mean_no_answer(tmp_path):
    labels = {"children": {0: "None", 8: "eight or more", 9: "Refused"}}
    frame = pd.DataFrame({"children": [0, 1, 2, 3, 8, 9]})
    frame.to_stata(file := tmp_path / "a.dta", write_index=False, value_labels=labels)
    assert cells(file)["children"] == [0, 1, 2, 3, 8, "Refused"]
    rows = read_table(file, "a", PRIVATE)[0].inputs
    count, _ = rows.apply(DataSchema(fields=(Column(name="children", type="integer"),)))
    np.testing.assert_array_equal(count.numbers[:, 0], [0, 1, 2, 3, 8, np.nan])
    assert rows.apply(DataSchema(fields=(Column(name="children"),)))[0][4] == ("eight or more",)
    assert rows.content_keys() == (
        read_table(file, "a", replace(PRIVATE, literal=True))[0].inputs.content_keys()
    )


@pytest.mark.parametrize(
    ("suffix", "display", "number"),
    [
        (".dta", "%tdDD/NN/CCYY", 22371),
        (".dta", "%tcCCYY-NN-DD_HH:MM", 22371 * 86_400_000),
        (".dta", "%tm", 735),
        (".dta", "%tq", 245),
        (".xpt", "MONYY7.", 22371),
        (".xpt", "WORDDATE18.", 22371),
        (".xpt", "DTMONYY7.", 22371 * 86_400),
    ],
)
def test_date_is_read_whatever_its_display_format(tmp_path, suffix, display, number):
    write = pyreadstat.write_dta if suffix == ".dta" else pyreadstat.write_xport
    file = tmp_path / f"a{suffix}"
    write(pd.DataFrame({"seen": [float(number)]}), str(file), variable_format={"seen": display})
    assert cells(file) == {"seen": [datetime(2021, 4, 1)]}
    assert cells(file, literal=True) == {"seen": [number]}


def test_transport_file_may_have_windows_characters(tmp_path):
    file = tmp_path / "a.xpt"
    pyreadstat.write_xport(
        pd.DataFrame({"note": ["caf~ ^5", "né"]}), str(file), column_labels=["~"]
    )
    stored = file.read_bytes().replace(b"caf~ ^5", "café €5".encode("cp1252"))
    file.write_bytes(stored.replace(b"~  ", b"\xb5  "))
    assert cells(file) == {"note": ["café €5", "né"]}


@pytest.mark.parametrize("version", [5, 8])
def test_second_table_of_a_transport_file_is_named(tmp_path, version):
    file = tmp_path / "a.xpt"
    parts = []
    for name in ("visits", "patients"):
        frame = pd.DataFrame({"age": [61.0]})
        pyreadstat.write_xport(frame, str(file), table_name=name, file_format_version=version)
        parts.append(file.read_bytes())
    file.write_bytes(parts[0] + parts[1][240:])  # without the second header of a library
    with raises(DataError, code="several_tables", value=["visits", "patients"]):
        cells(file)


FRACTIONS = [n / 100 for n in range(1, 100)]
PERCENTAGES = [f"{n}%" for n in range(1, 100)]


@pytest.mark.parametrize(
    "sites", [[PERCENTAGES], [FRACTIONS], [FRACTIONS, PERCENTAGES[40:60], FRACTIONS]]
)
def test_percentage_is_the_fraction_that_a_workbook_stores(sites):
    schema = draft_schema([{"share": site} for site in sites])
    assert predicted(schema, share=["57%", 0.57, "0.57"]) == [0.57] * 3


def test_percentage_points_are_never_mixed_with_fractions():
    points = draft_schema([{"share": PERCENTAGES}, {"share": list(range(1, 100))}])
    assert predicted(points, share=["57%", 57]) == [57, 57]
    fractions = draft_schema([{"share": PERCENTAGES}])
    with raises(DataError, code="unreadable_column", value="share"):
        predicted(fractions, share=[57, 12, 80])
    assert not can_follow(fractions["share"], points["share"])
    assert predicted(extend_draft(fractions, points), share=["57%"]) == [57]


def test_date_with_a_named_month_and_a_short_year_is_read_beside_others():
    schema = draft_schema([{"seen": list(DAYS.strftime("%Y-%m-%d"))}])
    assert predicted(schema, seen=["25-Mar-21", "25MAR21"]) == [18711, 18711]


@pytest.mark.slow
@pytest.mark.parametrize(
    "formats",
    [("%m/%d/%Y", "%d/%m/%Y"), ("%d.%m.%Y", "%m/%d/%Y"), ("%d-%b-%y", "%Y-%m-%d", "%d/%m/%Y")],
)
def test_sites_may_spell_their_dates_differently(tmp_path, formats):
    files = [str(tmp_path / f"site{index}.csv") for index in range(len(formats))]
    for file, pattern in zip(files, formats, strict=True):
        rows = pd.DataFrame({"seen": DAYS.strftime(pattern), "label": ["a", "b"] * 30})
        rows.to_csv(file, index=False)
    data = DataConfig(source=files, input_type="table", test_size=0)
    inputs = load_corpus(data, LabelsConfig(), 0).splits["train"].inputs
    assert inputs.numbers[:, 0].tolist() == SINCE_1970 * len(formats)
    assert predicted(inputs.data_schema, seen=list(DAYS.strftime(formats[-1]))) == SINCE_1970


def test_under_dp_no_date_shows_the_order_of_another_and_a_student_does_not_guess_it(tmp_path):
    schema = DataSchema(fields=(Column(name="seen", type="date", format="any"),))
    schema.write(tmp_path / "schema.json")
    (tmp_path / "a.csv").write_text("seen,label\n03/04/2021,a\n25/03/2021,b\n")
    settings = {"schema": str(tmp_path / "schema.json"), "on_bad_cells": "repair", "test_size": 0}
    data = DataConfig(source=str(tmp_path / "a.csv"), input_type="table", **settings)
    inputs = load_corpus(data, LabelsConfig(), 0, uses_dp=True).splits["train"].inputs
    np.testing.assert_array_equal(inputs.numbers[:, 0], [np.nan, 18711])
    with raises(DataError, code="unreadable_column", value="seen"):
        predicted(schema, seen=["03/04/2021"])


def test_dates_are_ambiguous_unless_one_order_reads_them_all():
    assert not has_ambiguous_dates(["03/04/2021", "25/03/2021", "2021-03-01", ""])
    assert has_ambiguous_dates(["03/04/2021"])
    assert has_ambiguous_dates(["03/04/2021", "25/03/2021", "03/25/2021"])
