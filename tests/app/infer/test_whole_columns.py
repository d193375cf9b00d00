"""Inference on whole columns: its cost, labels with many classes, bad cells and file paths."""

import cProfile
import sys
from collections import Counter

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.infer.fit_scenario import infer_scenario
from fedkd.app.infer.request import UserRequest
from fedkd.columns import strings
from fedkd.columns.cells import pack_cells
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.objects.site_lists import read_sites
from fedkd.data.roles.data_profile import ColumnRoles, check_num_classes
from fedkd.data.roles.value_counts import ValueCounts
from fedkd.data.schema import Column, DataSchema, apply_schema, draft_schema
from fedkd.data.schema.draft import frequent_words
from fedkd.data.split.corpus import load_corpus
from fedkd.data.types.spec import InputSpec
from fedkd.errors import DataError, StructuredError
from tests.errors import raises

WRITERS = {
    "csv": lambda frame, path: frame.to_csv(path, index=False),
    "tsv": lambda frame, path: frame.to_csv(path, index=False, sep="\t", decimal=","),
    "parquet": lambda frame, path: frame.astype("float32").to_parquet(path),
}
ODD_CELLS = ["", None, " 1", "+1", ".5", "5.", "1e3", "1,5", "1,234", "0,123", "1.234", "1 234"]
ODD_CELLS += ["1.234,5", "1,234.5", "12,34,567", "007", "1.0", "-0", "NA", "inf", "1_0", "x"]


@pytest.fixture
def infer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def infer(sites, label="label", text=None, bins=None):
        parts = read_sites(sites, {"label_column": label}).clients
        roles = ColumnRoles(text, label, "")
        return infer_scenario(
            UserRequest(), parts, roles, None, bins, labels={}, keeps_constants=False
        )

    return infer


def table(num_rows, num_columns=2):
    numbers = np.random.default_rng(0).normal(size=(num_rows, num_columns))
    return pd.DataFrame(numbers).add_prefix("x").assign(label=np.arange(num_rows) % 2)


def load(source, **settings):
    return load_corpus(DataConfig(source=source, input_type="table", **settings), LabelsConfig(), 0)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", WRITERS)
def test_numbers_are_not_parsed_one_by_one(infer, suffix):
    frame = table(3000, 3)
    frame.loc[::7, "x0"] = np.nan
    frame.loc[::9, "x1"] = -999
    files = [f"a.{suffix}", f"b.{suffix}"]
    WRITERS[suffix](frame[:1500], files[0])
    WRITERS[suffix](frame[1500:], files[1])
    with cProfile.Profile() as profile:
        draft = infer(files).settings["data"]["schema"]
        draft.write("schema.json")
        spec = InputSpec.of(load(files, schema="schema.json").splits["train"].inputs)
        for rows in (frame, frame.astype("Float64"), frame.to_numpy()[:, :3]):
            np.testing.assert_array_equal(spec.read(rows, "X").numbers[:, 0], frame.x0)
    calls = {getattr(entry.code, "co_name", ""): entry.callcount for entry in profile.getstats()}
    assert calls["parse_number"] < 1500
    assert draft["x1"].special_values == ("-999",)


@pytest.mark.parametrize(("decimal", "group"), [(".", ""), (",", ""), ".,", ",.", ", "])
def test_columns_are_parsed_like_single_cells(decimal, group):
    column = Column(name="x", type="number", decimal_char=decimal, group_char=group)
    schema = DataSchema(fields=(column,))
    expected = apply_schema(schema, {"x": ODD_CELLS})
    np.testing.assert_equal(apply_schema(schema, {"x": pack_cells(ODD_CELLS)}), expected)


@pytest.mark.parametrize("cells", [ODD_CELLS, [0.0, -0.0, None, np.nan, 1.5], [2**60, 2**60 + 1]])
def test_columns_are_counted_like_single_cells(cells):
    packed, single = ValueCounts(pack_cells(cells)), ValueCounts(cells)
    assert sorted(packed.names) == single.names
    assert [packed[name] for name in single.names] == single.sizes.tolist()


def test_arrow_strips_the_whitespace_that_python_does():
    spaces = "".join(filter(str.isspace, map(chr, range(sys.maxunicode))))
    assert strings.strip(pack_cells([f"{spaces}a"]).array).to_pylist() == ["a"]


@pytest.mark.parametrize("schema", [None, "schema.json"])
def test_bad_last_cell_is_located_despite_dropped_rows(tmp_path, monkeypatch, schema):
    monkeypatch.chdir(tmp_path)
    frame = table(5000).astype(object)
    draft_schema([frame], ["x0", "x1"]).write("schema.json")
    frame.loc[3, "label"] = None
    frame.loc[4999, "x1"] = "oops"
    frame.to_csv("large.csv", index=False)
    (warning,) = (
        w for w in load("large.csv", schema=schema, on_bad_rows="drop").warnings if "'x1'" in w
    )
    assert "large.csv" in warning
    assert "row 5000" in warning


@pytest.mark.slow
@pytest.mark.parametrize(("name", "spell"), [("sku", "c{}".format), ("label", int), ("y", int)])
def test_named_label_may_have_a_thousand_classes(infer, name, spell):
    frame = table(2000).drop(columns="label")
    frame[name] = [spell(row % 1000) for row in range(2000)]
    assert "bins" not in infer([frame[:1000], frame[1000:]], name).settings["labels"]


@pytest.mark.parametrize(
    ("name", "pattern", "num_values", "num_repeats"),
    [
        ("order", "A{}", 900, 1),
        ("patient_id", "P{}", 300, 4),
        ("weight", "{}.5", 300, 9),
        ("price", "${}", 300, 9),
        ("day", "1{:03}-01-01", 300, 9),
        ("label", "c{}", 1001, 9),
    ],
)
def test_ids_and_measurements_are_not_classes(name, pattern, num_values, num_repeats):
    counts = Counter(list(map(pattern.format, range(num_values))) * num_repeats)
    with pytest.raises(DataError) as caught:
        check_num_classes(name, counts, [])
    assert caught.value.key == "--label"
    assert caught.value.hint


def test_label_of_ids_is_refused_as_the_label(infer):
    frame = table(400).assign(label=list(map("A{}".format, range(400))))
    with raises(DataError, key="--label"):
        infer([frame[:200], frame[200:]])


@pytest.mark.parametrize("pattern", ["a/b/{}.wav", "a/{}", r"C:\My Files\take {}.pdf", "a_{}.npy"])
def test_paths_are_only_the_text_if_named(infer, pattern):
    frame = pd.DataFrame({"file": map(pattern.format, range(40)), "label": [0, 1] * 20})
    for site, options in [(frame, {}), (frame, {"topics": 2}), ((frame.file, frame.label), {})]:
        with raises(StructuredError, code="file_paths"):
            fedkd.fit([site, site], **options)
    assert infer([frame, frame], text="file").settings["data"]["text_column"] == "file"


@pytest.mark.parametrize(
    ("name", "num_words", "is_text"),
    [("name", 6, True), ("name", 4, False), ("patient_name", 6, False), ("address", 6, False)],
)
def test_long_names_of_things_are_free_text_and_no_group(infer, name, num_words, is_text):
    sites = []
    for words in np.random.default_rng(0).choice(list("abcdefghij"), (2, 110, num_words)):
        cells = [" ".join(f"word{letter}" for letter in row) for row in words]
        sites.append(table(120, 8).assign(**{name: cells + cells[:10]}))
    inferred = infer(sites, text="")
    columns = {column.name: column.kind for column in inferred.settings["data"]["schema"].fields}
    assert columns.get(name) == ("text" if is_text else None)
    asks_for_group = any(n.details.get("option") == "--group" for n in inferred.notices)
    assert not (is_text and asks_for_group)


@pytest.mark.parametrize(("num_rows", "is_listed"), [(100, True), (1000, False)])
def test_few_texts_without_spaces_stay_out_of_a_vocabulary(num_rows, is_listed):
    texts = ["足球 match"] * 5 + ["tennis match"] * (num_rows - 5)
    assert ("足球" in frequent_words(texts, 5)) == is_listed


def test_paths_with_many_words_are_not_a_tables_free_text(infer):
    frame = table(60, 8).assign(file=[f"my own files/dry cough/take {n}.wav" for n in range(60)])
    assert "file" not in infer([frame, frame]).settings["data"]["input_columns"]


@pytest.mark.parametrize(
    ("name", "is_shared", "is_input"),
    [("manager_id", True, True), ("manager_id", False, False), ("patient_id", True, False)],
)
def test_ids_stay_inputs_if_the_sites_share_their_frequencies(infer, name, is_shared, is_input):
    rng = np.random.default_rng(0)
    sites = []
    for _ in range(2):
        sizes = np.arange(120) % 9 + 1
        codes = np.repeat(np.arange(120), sizes if is_shared else rng.permutation(sizes))
        x, z = rng.normal(size=(2, len(codes)))
        values = {name: [f"v{code}" for code in codes], "x": x, "z": z}
        sites.append(pd.DataFrame(values | {"label": rng.integers(2, size=len(codes))}))
    data = infer(sites).settings["data"]
    assert (name in data["schema"].names) == is_input
    assert data.get("group_column") == (None if is_input else name)


def test_topics_of_a_table_without_texts_are_refused_as_such():
    numbers = pd.DataFrame({"age": range(30), "dose": range(30, 60)})
    with pytest.raises(ValueError, match="Topics are found in texts"):
        fedkd.fit([numbers] * 2, topics=2)
