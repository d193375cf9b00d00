import gzip
import json
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedkd.data.catalog.recipes import load_catalog
from fedkd.data.readers.sources import Source, read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.errors import DataError
from tests.errors import codes, raises

COLUMNS = ColumnNames("text", "label", None)
ROWS = [("one", 0), ("two", 1), ("three", 1)]


def read(source: object, columns: ColumnNames = COLUMNS) -> Source:
    (located,) = resolve_sources(source)  # type: ignore[arg-type]
    return read_source(located, columns, ("train", "test"))


def test_all_file_formats_load_identical_tables(tmp_path: Path, write) -> None:
    names = datasets.ClassLabel(names=["no", "yes"])
    features = datasets.Features({"text": datasets.Value("string"), "label": names})
    rows = [{"text": text, "label": index} for text, index in ROWS]
    frame = datasets.Dataset.from_list(rows, features=features)
    words = [(text, names.int2str(index)) for text, index in ROWS]
    write("csv/train.csv", words)
    folders = ("tsv", "semicolon", "excel", "jsonl", "list", "parquet", "shards/data")
    for folder in folders:
        (tmp_path / folder).mkdir(parents=True)
    lines = [("text", "label"), *words]
    for file, delimiter, head in (
        ("tsv/train.tsv", "\t", ""),
        ("semicolon/train.csv", ";", "\n"),
        ("excel/train.csv", ";", "sep=;\n"),
    ):
        (tmp_path / file).write_text(head + "".join(f"{t}{delimiter}{n}\n" for t, n in lines))
    objects = [json.dumps({"text": text, "label": name}) for text, name in words]
    (tmp_path / "jsonl/train.jsonl").write_text("\n".join(objects))
    (tmp_path / "list/train.jsonl").write_text(f"[{', '.join(objects)}]")
    frame.to_parquet(str(tmp_path / "parquet/train.parquet"))
    for index in range(2):
        part = frame.shard(2, index, contiguous=True)
        part.to_parquet(str(tmp_path / f"shards/data/train-0000{index}-of-00002.parquet"))
    frame.save_to_disk(str(tmp_path / "saved"))
    datasets.DatasetDict({"train": frame}).save_to_disk(str(tmp_path / "splits"))
    for folder in ("csv", *folders[:-1], "shards", "saved", "splits"):
        table = read(str(tmp_path / folder)).tables["train"]
        assert (table.inputs, table.label) == tuple(zip(*words, strict=True)), folder
        assert tuple(table.row_numbers) == (1, 2, 3), folder


@pytest.mark.parametrize(
    ("content", "rows"),
    [
        (",text,label\n0,one,a\n1,two,b\n", "one two"),  # the index that pandas writes
        ("x,x,text,label\n1,2,one,a\n", "one"),
        ("text,label\none,a,,\n\ntwo,b\n,,,\n", "one two"),
        (" text , label\none, a\n", "one"),
        ("label;text;more\na;one;1,5\nb;two,2\n", "one two,2"),
        (f"text,label\n{'long ' * 50_000},a\n", "long " * 50_000),
        # Literal quotes, as written by tools that do not escape them.
        ('text\tlabel\n"one\ta\ntwo\tb\n"three\ta\n"four\tb', '"one two "three "four'),
        ('text\tlabel\n"one\ta\ntwo"\tb\nthree\ta\n', '"one two" three'),
        ('text\tlabel\n"one\n\ttwo"\ta\nthree\tb\n', "one\n\ttwo three"),
        ('text,label\n"one,a\ntwo,b\n"three, ""3""",a\n', '"one two three, "3"'),
        ('"label", "text"\n"a", "one, two"\n', "one, two"),
    ],
)
def test_reads_nonstandard_csv_files(tmp_path: Path, content: str, rows: str) -> None:
    (tmp_path / "a.csv").write_text(content)
    columns = ColumnNames("text", None, None)
    assert " ".join(read(str(tmp_path / "a.csv"), columns).tables["train"].inputs) == rows.strip()


def test_reads_unicode_encodings_and_windows_line_endings(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for encoding in ("utf-16", "utf-16-le", "utf-32", "utf-8-sig"):
        (tmp_path / "A.CSV").write_text("text\tlabel\r\nschön\ta\r\n", encoding=encoding)
        assert read("~/A.CSV").tables["train"].inputs == ("schön",)


@pytest.mark.parametrize(
    ("content", "fields"),
    [
        (gzip.compress(b"text,label\none,a\n", mtime=0), {"code": "wrong_file_type"}),
        (b"PK\x03\x04\x14", {"code": "wrong_file_type"}),
        (b"one day,a\ntwo days,b\n", {"key": "data.text_column"}),
        (b"text,label\none,a\ntext,label\ntwo,b\n", {"code": "bad_rows", "value": [2]}),
        (
            "text,label\none,a\n\ufeffText, label\ntwo,b\n".encode(),
            {"code": "bad_rows", "value": [2]},
        ),
        (b"text,label\none,a\nlabel,text\nb,two\n", {"code": "unreadable_file"}),
        (
            b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n",
            {"code": "wrong_file_type"},
        ),
        (b"<!DOCTYPE html>\n<p>Not found, sorry</p>\n", {"code": "wrong_file_type"}),
    ],
)
def test_rejects_csv_with_wrong_file_type_or_bad_header(tmp_path: Path, content, fields) -> None:
    (tmp_path / "a.csv").write_bytes(content)
    with raises(DataError, **fields):
        read(str(tmp_path / "a.csv"))


@pytest.mark.parametrize("name", ["a.parquet", "a.npz", "a.tsv"])
def test_rejects_git_lfs_pointer_for_any_extension(tmp_path: Path, name) -> None:
    (tmp_path / name).write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\n")
    with raises(DataError, code="wrong_file_type"):
        read(str(tmp_path / name))


@pytest.mark.parametrize("name", ["rows.cvs", "rows.xml", "rows.csv.gz", "saved"])
def test_rejects_misspelled_or_unsupported_source_path(tmp_path: Path, name) -> None:
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved" / "dataset_dict.json").write_text('{"splits": ["all"]}')
    for file in ("rows.csv", "rows.xml", "rows.csv.gz"):
        (tmp_path / file).write_text("text,label\none,a\n")
    suggestion = str(tmp_path / "rows.csv") if name == "rows.cvs" else None
    with raises(DataError, key="data.source", value=str(tmp_path / name), suggestion=suggestion):
        resolve_sources(str(tmp_path / name))


@pytest.mark.parametrize(
    ("files", "fields"),
    [
        (
            {"train.csv": "text,label\na,0\n", "test.csv": "text\nb\n"},
            {"key": "data.label_column"},
        ),
        (
            {"train.csv": "text,label\na,0\n", "test.csv": "text,label\nb,\n"},
            {"code": "unlabeled_test_split"},
        ),
        ({"train-00000-of-00002.csv": "text,label\na,0\n"}, {"code": "missing_shards", "value": 1}),
        ({"train.jsonl": '{"text": {"0": "a"}, "label": {"0": 1}}'}, {"code": "unreadable_file"}),
    ],
)
def test_rejects_incomplete_dataset_directories(tmp_path: Path, files, fields: dict) -> None:
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    with raises(DataError, **fields):
        read(str(tmp_path), ColumnNames("text", "label", None, on_bad_rows="drop"))


def test_spark_part_files_are_concatenated(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    for index, file in enumerate(("part-00000-f1.c000.csv", "part-00001-f1.c000.csv")):
        (tmp_path / "out" / file).write_text(f"text,label\nrow {index},a\n")
    (tmp_path / "out" / "._part-00000-f1.c000.csv").write_bytes(b"\0")
    for source in (str(tmp_path / "out"), {"train": str(tmp_path / "out")}):
        assert read(source).tables["train"].inputs == ("row 0", "row 1")


def test_custom_delimiter_must_be_configured(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text:label\none, two:a\n")
    with raises(DataError, key="data.delimiter", mentions="':'"):
        read(str(tmp_path / "a.csv"))
    columns = ColumnNames("text", "label", None, delimiter=":")
    assert read(str(tmp_path / "a.csv"), columns).tables["train"].inputs == ("one, two",)


def test_missing_value_markers_are_read_as_text(write) -> None:
    path = write("a.csv", [("null", "NA"), ("1.0", "nan"), ('line\nbreak, "quoted"', "x")])
    table = read(str(path)).tables["train"]
    assert table.inputs == ("null", "1.0", 'line\nbreak, "quoted"')
    assert table.label == ("NA", "nan", "x")


def test_csv_byte_order_mark_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text,label\nhello,0\n", encoding="utf-8-sig")
    assert read(str(path)).tables["train"].inputs == ("hello",)


def test_reading_creates_no_cache_files(write, tmp_path: Path, monkeypatch) -> None:
    path = write("a.csv", ROWS)
    for name in ("HF_HOME", "HF_DATASETS_CACHE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "home")
    read(str(path))
    assert [p.name for p in tmp_path.iterdir()] == ["a.csv"]


def test_missing_column_error_lists_available_columns(write) -> None:
    path = write("a.csv", ROWS, header=("sentence", "stars"))
    with raises(DataError, key="data.text_column", value="text", mentions=["sentence", "stars"]):
        read(str(path))
    with raises(DataError, key="data.domain_column", value="place"):
        read(str(path), ColumnNames("sentence", "stars", "place"))
    with raises(DataError, key="data.label_column", value="star", suggestion="stars"):
        read(str(path), ColumnNames("sentence", "star", None))


def test_rejects_duplicate_column_name(write) -> None:
    path = write("a.csv", [("a", 0, 1)], header=("text", "label", "label"))
    with raises(DataError, key="data.label_column", value="label"):
        read(str(path))


def test_bad_rows_are_reported_together_or_dropped_with_warnings(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text,label\none,0\n  ,1\nthree,1\nfour\nfive,1,2\n,0\n")
    with raises(DataError, code="bad_rows", value=[2, 6, 4, 5]):
        read(str(path))
    source = read(str(path), ColumnNames("text", "label", None, on_bad_rows="drop"))
    assert source.tables["train"].inputs == ("one", "three")
    assert source.tables["train"].row_numbers == (1, 3)
    assert codes(source.warnings) == ["bad_rows"] * 3
    assert [warning.details["rows"] for warning in source.warnings] == [[2, 6], [4], [5]]


@pytest.mark.parametrize(
    ("content", "code"),
    [("", "unreadable_file"), ("text,label\n", "empty_file"), ("text,label\n,0\n", "bad_rows")],
)
def test_rejects_source_without_text(tmp_path: Path, content: str, code: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text(content, encoding="utf-8")
    with raises(DataError, code=code):
        read(str(path))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.csv", b"text,label\nna\xefve,0\n"),
        ("a.jsonl", b'{"text": "na\xefve", "label": 0}'),
        ("a.csv", b'text,label\na,0\n"b,1\nc,1\n'),
        ("a.jsonl", b"{not json"),
        ("a.parquet", b"no parquet"),
    ],
)
def test_unreadable_file_raises_data_error(tmp_path: Path, name: str, content: bytes) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    with raises(DataError, code="unreadable_file" if content.isascii() else "bad_encoding"):
        read(str(path))


def test_missing_file_raises_data_error(tmp_path: Path) -> None:
    with raises(DataError, code="file_not_found", mentions="gone.csv"):
        read({"train": str(tmp_path / "gone.csv")})


def test_rejects_unknown_data_source() -> None:
    with raises(DataError, key="data.source", value="nosuch"):
        resolve_sources("nosuch")
    with raises(DataError, key="data.source", value="generated:dreams"):
        resolve_sources("generated:dreams")
    with raises(DataError, key="data.source", suggestion="sklearn:digits"):
        resolve_sources("generated:digits")


def test_directory_requires_exactly_one_training_file(tmp_path: Path, write) -> None:
    write("a/test.csv", ROWS)
    with raises(DataError, key="data.source", mentions="test.csv"):
        resolve_sources(str(tmp_path / "a"))
    write("a/train.csv", ROWS)
    (tmp_path / "a" / "train.jsonl").write_text("", encoding="utf-8")
    with raises(DataError, code="ambiguous_split", mentions=["train.csv", "train.jsonl"]):
        resolve_sources(str(tmp_path / "a"))


def test_source_path_is_relative_to_current_directory(tmp_path: Path, write, monkeypatch) -> None:
    write("meld/train.csv", ROWS)
    monkeypatch.chdir(tmp_path)
    assert read("./meld").tables["train"].inputs == ("one", "two", "three")


def test_duplicate_source_names_get_numeric_suffixes(tmp_path: Path, write) -> None:
    for parent in ("a", "b"):
        write(f"{parent}/hospital/train.csv", ROWS)
    result = resolve_sources([str(tmp_path / p / "hospital") for p in ("a", "b")])
    assert [one.name for one in result] == ["hospital-1", "hospital-2"]


def test_catalog_dataset_is_located_through_environment_variable(
    tmp_path: Path, write, monkeypatch
) -> None:
    write("sst5/train.csv", ROWS)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    source = read("sst5")
    assert source.class_names == load_catalog()["sst5"].labels
    assert source.tables["train"].origin == "sst5/train.csv"
    assert source.values is not None and source.values["very negative"] == (-2.0,)


def test_unreachable_hub_raises_data_error_with_cause(monkeypatch) -> None:
    spec = "hub:nobody/nothing@v1"

    def fail_to_connect(*_: object, **__: object) -> None:
        raise ConnectionError("no route to host")

    monkeypatch.setattr(datasets, "load_dataset", fail_to_connect)
    with raises(DataError, key="data.source", value=spec, mentions="no route to host"):
        read(spec)


def test_hub_dataset_provides_class_names(monkeypatch) -> None:
    features = datasets.Features(
        {"text": datasets.Value("string"), "label": datasets.ClassLabel(names=["no", "yes"])}
    )
    rows = datasets.Dataset.from_dict({"text": ["a", "b"], "label": [1, 0]}, features=features)
    calls = []

    def fake_load_dataset(
        path: str, name: str | None, revision: str | None
    ) -> datasets.DatasetDict:
        calls.append((path, name, revision))
        return datasets.DatasetDict({"train": rows, "test": rows, "unsupervised": rows})

    monkeypatch.setattr(datasets, "load_dataset", fake_load_dataset)
    source = read("hub:owner/name@abc")
    assert read("hub:owner/name:part@refs/pr/1").name == "part"
    assert calls == [("owner/name", None, "abc"), ("owner/name", "part", "refs/pr/1")]
    assert source.class_names == ("no", "yes") and source.name == "name"
    assert set(source.tables) == {"train", "test"} and source.tables["train"].label == ("yes", "no")


def test_class_name_files_are_per_column_and_validated(tmp_path: Path, write) -> None:
    write("a/train.csv", [("one", 0, 1)], header=("text", "label", "mood"))
    (tmp_path / "a" / "labels.json").write_text('["no", "yes"]', encoding="utf-8")
    folder = str(tmp_path / "a")
    assert read(folder).class_names == ("no", "yes")
    assert read(folder, ColumnNames("text", "mood", None)).class_names is None
    (tmp_path / "a" / "labels_mood.json").write_text('["sad", "glad"]', encoding="utf-8")
    assert read(folder, ColumnNames("text", "mood", None)).class_names == ("sad", "glad")
    for names in (["no", "no"], ["no", "no "], ["no", None], ["no", ["yes"]], {"0": "no"}, []):
        (tmp_path / "a" / "labels.json").write_text(json.dumps(names), encoding="utf-16")
        with raises(DataError, code="bad_label_file", mentions="labels.json"):
            read(folder)


def test_float_labels_give_same_class_names_at_any_precision(tmp_path: Path) -> None:
    stars = np.array([0.1, 4.0, np.nan, 2.5])
    columns = ColumnNames("text", "label", None, on_bad_rows="drop")
    for kind in ("f2", "f4", "f8"):
        table = pa.table({"text": ["a", "b", "c", "d"], "label": pa.array(stars.astype(kind))})
        pq.write_table(table, tmp_path / "a.parquet")
        assert read(str(tmp_path / "a.parquet"), columns).tables["train"].label == (
            "0.1",
            "4",
            "2.5",
        )


def test_hub_test_split_with_hidden_labels_is_not_used(monkeypatch) -> None:
    splits = {
        split: datasets.Dataset.from_dict({"text": ["a", "b"], "label": labels})
        for split, labels in {"train": [0, 1], "test": [-1, -1]}.items()
    }
    monkeypatch.setattr(datasets, "load_dataset", lambda **_: datasets.DatasetDict(splits))
    source = read("hub:owner/name:part")
    assert set(source.tables) == {"train"} and "unlabeled_test" in source.splits


def test_builtin_dataset_metadata_matches_the_data_files(real_data: Path) -> None:
    for entry in load_catalog().values():
        if entry.sites or not (real_data / entry.folder).is_dir():  # sites have no class names
            continue
        folder = real_data / entry.folder
        if not (folder / "labels.json").is_file():  # The files then spell out the names.
            assert set(pd.read_csv(folder / "train.csv")["label"]) == set(entry.labels)
            continue
        names = json.loads((folder / "labels.json").read_text(encoding="utf-8"))
        assert tuple(names) == entry.labels
        meta = folder / "label_meta.json"
        if meta.is_file():
            metadata = json.loads(meta.read_text(encoding="utf-8"))
            points = {k: tuple(v) for k, v in metadata.get("coordinates", {}).items()}
            assert tuple(metadata.get("positions", ())) == (entry.values or ())
            assert points == (entry.coordinates or {})


@pytest.mark.parametrize("path", ["s" * 5000, "~no-such-user/a.csv"], ids=["case-56", "home"])
def test_rejects_path_that_the_operating_system_refuses(path: str) -> None:
    with raises(DataError, key="data.source", value=path):
        resolve_sources(path)
