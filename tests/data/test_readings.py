"""Categories keep their spelling, and an ambiguous column says how it was read."""

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.data.readers.sources import read_table
from fedkd.data.readers.tables import ColumnNames
from fedkd.data.schema import DataSchema, apply_schema, draft_schema
from fedkd.data.schema.readings import describe_readings
from fedkd.data.types.table import TableRows, infer_schema
from fedkd.errors import ModelError
from fedkd.generators import TableKind
from fedkd.models.tabular.preprocessing import TableEncoder
from tests.errors import raises


@pytest.fixture(params=["drafted", "inferred"])
def schema_of(request):
    if request.param == "drafted":
        return lambda table: draft_schema([table])
    return lambda table: infer_schema([TableRows.from_columns(table, "rows", None)])


def read(schema, cells):
    return apply_schema(schema, {"x": cells})[0]["x"].tolist()


@pytest.mark.parametrize(
    "codes",
    [
        ["0389", "389", "V103"],
        ["01", "1", "2"],
        ["250", "250.0", "250.00", "1E3", "1000", "V1"],
        ["900000000000000001", "900000000000000002"],
        [*(f"{n:03}" for n in range(40)), "V1"],
    ],
)
def test_codes_keep_their_spelling(schema_of, codes):
    assert read(schema_of({"x": codes * 5}), codes) == codes


def test_integer_codes_may_have_any_notation():
    cells = ["3.0e+00", "6.0", "7"]
    assert read(draft_schema([{"x": cells * 5}]), cells) == ["3", "6", "7"]


def test_padded_amounts_stay_numbers(schema_of):
    assert read(schema_of({"x": [f"{n:05}" for n in range(99)]}), ["00012"]) == [12]


def test_numbers_at_one_site_join_the_spelled_categories_of_another():
    schema = draft_schema([{"x": ["01", "ICU"] * 5}, {"x": [1.0, None] * 5}])
    assert schema["x"].levels == ("01", "ICU")


@pytest.mark.slow
def test_onnx_matches_raw_cells_as_python_does(schema_of):
    from onnxruntime import InferenceSession

    levels = ["01", "0389", "389", "2.5", 'a "b" \\ (é)#', ""]
    table = {"x": levels * 5}
    schema = schema_of(table).model_copy(update={"missing_values": ("", "-9")})
    encoder = TableEncoder.fit(TableRows.from_columns(table, "rows", None).apply(schema)[0])
    cells = {level: level for level in levels} | dict.fromkeys(["00389", "10", "1,000", "2x5"])
    cells |= {"1": "01", "1.0": "01", " 389 ": "389", "2,50": "2.5", "NA": "", "-9.0": ""}
    expected = [[known == level for known in encoder.categories["x"]] for level in cells.values()]
    session = InferenceSession(encoder.to_onnx().SerializeToString())
    (served,) = session.run(None, {"categories": np.array(list(cells), object)[:, None]})
    np.testing.assert_array_equal(served, expected)
    np.testing.assert_array_equal(encoder.transform({"x": list(cells)}), expected)


@pytest.mark.parametrize(
    ("table", "example", "chosen", "alternative"),
    [
        ({"x": ["950", "1.250"]}, "1.250", 1.25, 1250),
        ({"x": ["950", "1.250"], "kg": ["70,5", "81"]}, "1.250", 1250, 1.25),
        ({"x": ["950 €", "1.250 €"]}, "1.250 €", 1.25, 1250),
        ({"x": ["950", "1,250"]}, "1,250", 1250, 1.25),
        ({"x": ["950", "1,250"], "kg": ["70,5", "81"]}, "1,250", 1.25, 1250),
        ({"x": ["01/01/1970", "02/01/1970"]}, "02/01/1970", 31, 1),
        ({"x": ["01", "02"] * 5}, "01", "01", 1),
        ({"x": ["250.1", "250.10"]}, "250.10", 250.1, "250.10"),
    ],
)
def test_ambiguous_column_offers_a_field_with_the_other_reading(
    schema_of, table, example, chosen, alternative
):
    schema = schema_of(table)
    (found,) = (n.details for n in describe_readings(schema, [table]) if "example" in n.details)
    assert (found["column"], found["example"]) == ("x", example)
    assert read(schema, [example]) == [chosen]
    assert read(DataSchema.from_dict({"fields": [found["field"]]}), [example]) == [alternative]


def test_clear_columns_get_no_notice(schema_of):
    table = {"a": ["1.250", "0.125"], "b": [1.125, 950], "c": ["1.125", "2.375"], "d": ["1", "x"]}
    assert describe_readings(schema_of(table), [table]) == []


def test_two_digit_years_and_unseen_cycles_are_pointed_out(schema_of):
    table = {"x": ["03/14/50", "03/14/99"]}
    century, cycles = describe_readings(schema_of(table), [table])
    assert century.details["example"] == "03/14/50" and "2050" in century
    assert (cycles.code, cycles.details) == ("time_without_cycles", {"columns": ["x"]})


def test_categorical_integers_survive_parquet_and_stay_integers_for_own_models(tmp_path):
    pd.DataFrame({"x": pd.Categorical(range(20))}).to_parquet(file := tmp_path / "a.parquet")
    rows = read_table(file, "rows", ColumnNames(input_type="table"))[0].inputs
    rows, _ = rows.apply(infer_schema([rows]))
    assert rows.categorical == ("x",) and rows.to_python().x.tolist() == list(range(20))


@pytest.mark.slow
@pytest.mark.filterwarnings(
    "ignore:One column nearly determines", "ignore:The columns .* are constant or empty"
)
def test_distilled_student_tells_categorical_integers_apart():
    rows = pd.DataFrame({"x": pd.Categorical(list(range(40)) * 5), "y": 1.0})

    def teacher(samples):
        return np.eye(2)[np.asarray(samples)[:, 0].astype(int) % 2]

    student = fedkd.distill([teacher], rows, input_column=["x", "y"], method="kd")
    assert student.score(rows, np.arange(200) % 2) == 1


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("names", [["None", "mild"], ["NA", "n/a", "EU"], ["None", 1, 2], ["NA"]])
def test_declared_categories_are_not_missing_values(schema_of, names, ordered):
    cells = [*names, None]
    schema = schema_of({"x": pd.Series(cells * 5, dtype=pd.CategoricalDtype(names, ordered))})
    assert read(schema, cells) == [*map(str, names), ""]
    assert read(schema_of({"x": ["NA", "EU"] * 5}), ["NA"]) == [""]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:One column nearly determines")
def test_a_saved_student_tells_a_category_called_none_from_a_missing_value(tmp_path):
    y = np.arange(120) % 3
    rows = pd.DataFrame({"x": pd.Categorical.from_codes(y - 1, ["None", "NA"]), "z": range(120)})
    student = fedkd.distill([np.eye(3)[y]], rows, input_column=["x", "z"], class_names=[0, 1, 2])
    student.save(tmp_path / "student")
    assert fedkd.load_student(tmp_path / "student").score(rows.astype(object), y) == 1


@pytest.mark.parametrize("classes", [pd.interval_range(0, 2), pd.date_range("2020", periods=2)])
def test_labels_match_the_classes_that_are_named_after_them(classes):
    codes = np.arange(40) % 2
    texts = ["low", "high"] * 20
    y = pd.Series(pd.Categorical.from_codes(codes, classes))
    student = fedkd.distill([np.eye(2)[codes]], texts, class_names=list(map(str, classes)))
    assert fedkd.personalize(student, texts, y, teacher=None).score(texts, y) == 1


def test_only_models_with_free_text_need_the_tokenizer_that_they_were_saved_with():
    notes = {"name": "notes", "type": "string", "freeText": True, "vocabulary": ["pain"]}
    encoder = TableEncoder.from_schema(DataSchema.from_dict({"fields": [notes]}))
    assert TableEncoder.load(encoder.model_dump()) == encoder
    old = encoder.model_dump(exclude={"tokenizer_version"})
    with raises(ModelError, code="other_tokenizer", value=["notes"]):
        TableEncoder.load(old)
    assert TableEncoder.load(old | {"words": {}}).columns == ["notes"]


def test_statistics_count_a_declared_category_called_na():
    schema = DataSchema.from_dict({"fields": [{"name": "x", "categories": ["NA", "EU"]}]})
    rows, _ = TableRows.from_columns({"x": ["NA", "EU", None]}, "rows", None).apply(schema)
    assert TableKind(2, schema).encode(rows).ravel().tolist() == [0, 1, 2]


@pytest.mark.parametrize(
    "cells",
    [
        ["$1,200.50", "$(5.00)", " $-  "],
        ["1.200,50 €", "(5,00) €", "- €"],
        ["1,200.50", "(5.00)", "0"],
        ["1200.5", "5-", "0"],
    ],
)
def test_accounting_amounts_are_numbers(cells):
    table = {"x": cells}
    assert apply_schema(draft_schema([table]), table)[0]["x"].tolist() == [1200.5, -5, 0]


@pytest.mark.parametrize(
    ("name", "repeats", "kind"),
    [
        ("ward_id", 5, "category"),
        ("StoreNo", 5, "category"),
        ("age", 5, "number"),
        ("id", 1, "number"),
    ],
)
def test_repeated_ids_are_categories(name, repeats, kind):
    assert draft_schema([{name: list(range(101, 121)) * repeats}])[name].kind == kind


@pytest.mark.parametrize(("count", "is_named"), [(2, True), (20, False)])
def test_few_cells_that_keep_a_column_from_being_numeric_are_named(count, is_named):
    table = {"x": [*map(str, range(15))] * 2 + ["3 to 4"] * count}
    notices = describe_readings(draft_schema([table]), [table])
    assert any(n.code == "stray_text" and "3 to 4" in n for n in notices) == is_named
