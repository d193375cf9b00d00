from __future__ import annotations

import gzip
import json
import re
from pathlib import Path

import datasets
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedkd.data.catalog import load_catalog
from fedkd.data.readers.sources import Source, read_source, resolve_sources
from fedkd.data.readers.tables import ColumnNames
from fedkd.errors import DataError

COLUMNS = ColumnNames("text", "label", None)
ROWS = [("one", 0), ("two", 1), ("three", 1)]


def read(source: object, columns: ColumnNames = COLUMNS) -> Source:
    (located,) = resolve_sources(source)  # type: ignore[arg-type]
    return read_source(located, columns, ("train", "test"))


def test_every_kind_of_file_reads_the_same_rows_the_same(tmp_path: Path, write) -> None:
    names = datasets.ClassLabel(names=["no", "yes"])
    features = datasets.Features({"text": datasets.Value("string"), "label": names})
    rows = [{"text": text, "label": number} for text, number in ROWS]
    frame = datasets.Dataset.from_list(rows, features=features)
    words = [(text, names.int2str(number)) for text, number in ROWS]
    write("csv/train.csv", words)
    folders = ("tsv", "semicolon", "excel", "jsonl", "list", "parquet", "shards/data")
    for folder in folders:
        (tmp_path / folder).mkdir(parents=True)
    lines = [("text", "label"), *words]
    for file, mark, head in (
        ("tsv/train.tsv", "\t", ""),
        ("semicolon/train.csv", ";", "\n"),
        ("excel/train.csv", ";", "sep=;\n"),
    ):
        (tmp_path / file).write_text(head + "".join(f"{t}{mark}{n}\n" for t, n in lines))
    objects = [json.dumps({"text": text, "label": name}) for text, name in words]
    (tmp_path / "jsonl/train.jsonl").write_text("\n".join(objects))
    (tmp_path / "list/train.jsonl").write_text(f"[{', '.join(objects)}]")
    frame.to_parquet(str(tmp_path / "parquet/train.parquet"))
    for number in range(2):
        part = frame.shard(2, number, contiguous=True)
        part.to_parquet(str(tmp_path / f"shards/data/train-0000{number}-of-00002.parquet"))
    frame.save_to_disk(str(tmp_path / "saved"))
    datasets.DatasetDict({"train": frame}).save_to_disk(str(tmp_path / "splits"))
    for folder in ("csv", *folders[:-1], "shards", "saved", "splits"):
        table = read(str(tmp_path / folder)).tables["train"]
        assert (table.text, table.label) == tuple(zip(*words, strict=True)), folder
        assert table.row_numbers == (1, 2, 3), folder


@pytest.mark.parametrize(
    ("content", "rows"),
    [
        (",text,label\n0,one,a\n1,two,b\n", "one two"),  # the index that pandas writes
        ("x,x,text,label\n1,2,one,a\n", "one"),
        ("text,label\none,a,,\n\ntwo,b\n,,,\n", "one two"),
        (" text , label\none, a\n", "one"),
        ("label;text;more\na;one;1,5\nb;two,2\n", "one two,2"),
        (f"text,label\n{'long ' * 50_000},a\n", "long " * 50_000),
        # Quotes that are part of a text, as tools write them that know no quotes.
        ('text\tlabel\n"one\ta\ntwo\tb\n"three\ta\n"four\tb', '"one two "three "four'),
        ('text\tlabel\n"one\ta\ntwo"\tb\nthree\ta\n', '"one two" three'),
        ('text\tlabel\n"one\n\ttwo"\ta\nthree\tb\n', "one\n\ttwo three"),
        ('text,label\n"one,a\ntwo,b\n"three, ""3""",a\n', '"one two three, "3"'),
        ('"label", "text"\n"a", "one, two"\n', "one, two"),
    ],
)
def test_odd_csv_files_are_read(tmp_path: Path, content: str, rows: str) -> None:
    (tmp_path / "a.csv").write_text(content)
    columns = ColumnNames("text", None, None)
    assert " ".join(read(str(tmp_path / "a.csv"), columns).tables["train"].text) == rows.strip()


def test_files_of_other_systems_are_read(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for encoding in ("utf-16", "utf-16-le", "utf-32", "utf-8-sig"):
        (tmp_path / "A.CSV").write_text("text\tlabel\r\nschön\ta\r\n", encoding=encoding)
        assert read("~/A.CSV").tables["train"].text == ("schön",)


@pytest.mark.parametrize(
    ("content", "told"),
    [
        (gzip.compress(b"text,label\none,a\n", mtime=0), "not packed. Try unpacking it"),
        (b"PK\x03\x04\x14", "not an Excel workbook or packed"),
        (b"one day,a\ntwo days,b\n", "first line is a row already, put .* label,text"),
        (b"text,label\none,a\ntext,label\ntwo,b\n", "the columns' names again: 2"),
        ("text,label\none,a\n\ufeffText, label\ntwo,b\n".encode(), "the columns' names again: 2"),
        (b"text,label\none,a\nlabel,text\nb,two\n", "'label,text', in other columns"),
        (b"version https://git-lfs.github.com/spec/v1\noid sha256:0\n", "Try `git lfs pull`"),
        (b"<!DOCTYPE html>\n<p>Not found, sorry</p>\n", "be text, not a web page"),
    ],
)
def test_files_that_are_no_such_table_say_what_they_are(tmp_path: Path, content, told) -> None:
    (tmp_path / "a.csv").write_bytes(content)
    with pytest.raises(DataError, match=told):
        read(str(tmp_path / "a.csv"))


@pytest.mark.parametrize(
    ("name", "due"), [("a.parquet", "a parquet file"), ("a.npz", "an npz file"), ("a.tsv", "text")]
)
def test_what_stands_in_the_place_of_any_file_is_told(tmp_path: Path, name, due: str) -> None:
    (tmp_path / name).write_text("version https://git-lfs.github.com/spec/v1\noid sha256:0\n")
    with pytest.raises(DataError, match=f"be {due}, not what Git LFS leaves"):
        read(str(tmp_path / name))


@pytest.mark.parametrize(
    ("name", "told"),
    [
        ("rows.cvs", "Try '.*rows.csv'"),
        ("rows.json", "Try a name that ends in .jsonl"),
        ("rows.csv.gz", "Try unpacking it"),
        ("saved", r"hold a train file.*it holds dataset_dict\.json"),
    ],
)
def test_files_that_are_nearly_right_say_what_is_missing(tmp_path: Path, name, told: str) -> None:
    (tmp_path / "saved").mkdir()
    (tmp_path / "saved" / "dataset_dict.json").write_text('{"splits": ["all"]}')
    for file in ("rows.csv", "rows.json", "rows.csv.gz"):
        (tmp_path / file).write_text("text,label\none,a\n")
    with pytest.raises(DataError, match=told):
        resolve_sources(str(tmp_path / name))


@pytest.mark.parametrize(
    ("files", "told"),
    [
        (
            {"train.csv": "text,label\na,0\n", "test.csv": "text\nb\n"},
            "without labels: data.source",
        ),
        ({"train.csv": "text,label\na,0\n", "test.csv": "text,label\nb,\n"}, "Try data.source ="),
        ({"train-00000-of-00002.csv": "text,label\na,0\n"}, "'train'=1 to be all 2 parts"),
        ({"train.jsonl": '{"text": {"0": "a"}, "label": {"0": 1}}'}, "orient='records'"),
    ],
)
def test_folders_that_are_not_complete_say_how_to_go_on(tmp_path: Path, files, told: str) -> None:
    for name, content in files.items():
        (tmp_path / name).write_text(content)
    with pytest.raises(DataError, match=told):
        read(str(tmp_path), ColumnNames("text", "label", None, on_bad_rows="drop"))


def test_parts_of_one_table_are_read_together(tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    for number, file in enumerate(("part-00000-f1.c000.csv", "part-00001-f1.c000.csv")):
        (tmp_path / "out" / file).write_text(f"text,label\nrow {number},a\n")
    (tmp_path / "out" / "._part-00000-f1.c000.csv").write_bytes(b"\0")
    for source in (str(tmp_path / "out"), {"train": str(tmp_path / "out")}):
        assert read(source).tables["train"].text == ("row 0", "row 1")


def test_a_given_delimiter_counts(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text:label\none, two:a\n")
    with pytest.raises(DataError, match=r"data\.delimiter=None .* Try ':'"):
        read(str(tmp_path / "a.csv"))
    columns = ColumnNames("text", "label", None, delimiter=":")
    assert read(str(tmp_path / "a.csv"), columns).tables["train"].text == ("one, two",)


def test_words_that_look_like_missing_values_stay_text(write) -> None:
    path = write("a.csv", [("null", "NA"), ("1.0", "nan"), ('line\nbreak, "quoted"', "x")])
    table = read(str(path)).tables["train"]
    assert table.text == ("null", "1.0", 'line\nbreak, "quoted"')
    assert table.label == ("NA", "nan", "x")


def test_a_byte_order_mark_is_no_part_of_the_first_column(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text,label\nhello,0\n", encoding="utf-8-sig")
    assert read(str(path)).tables["train"].text == ("hello",)


def test_reading_leaves_nothing_on_the_disk(write, tmp_path: Path, monkeypatch) -> None:
    path = write("a.csv", ROWS)
    for name in ("HF_HOME", "HF_DATASETS_CACHE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "home")
    read(str(path))
    assert [p.name for p in tmp_path.iterdir()] == ["a.csv"]


def test_a_missing_column_lists_the_columns_there_are(write) -> None:
    path = write("a.csv", ROWS, header=("sentence", "stars"))
    with pytest.raises(DataError, match=r"data\.text_column='text'.*sentence, stars"):
        read(str(path))
    with pytest.raises(DataError, match=r"data\.domain_column='place'.*sentence, stars"):
        read(str(path), ColumnNames("sentence", "stars", "place"))
    with pytest.raises(DataError, match=r"data\.label_column='star'.*Try 'stars'"):
        read(str(path), ColumnNames("sentence", "star", None))


def test_a_wanted_column_must_have_its_name_alone(write) -> None:
    path = write("a.csv", [("a", 0, 1)], header=("text", "label", "label"))
    with pytest.raises(DataError, match=r"data\.label_column='label' to be one column .*, not 2"):
        read(str(path))


def test_bad_rows_are_told_at_once_or_dropped_and_counted(tmp_path: Path) -> None:
    path = tmp_path / "a.csv"
    path.write_text("text,label\none,0\n  ,1\nthree,1\nfour\nfive,1,2\n,0\n")
    faults = ("2 rows .* with no text: 2, 6", "1 row .* no label: 4", "3 fields instead of 2: 5")
    with pytest.raises(DataError, match=r"on_bad_rows = 'drop'") as caught:
        read(str(path))
    source = read(str(path), ColumnNames("text", "label", None, on_bad_rows="drop"))
    assert source.tables["train"].text == ("one", "three")
    assert source.tables["train"].row_numbers == (1, 3)
    for fault, warning in zip(faults, source.warnings, strict=True):
        assert re.search(fault, str(caught.value)) and re.search(f"{fault} .dropped", warning)


@pytest.mark.parametrize("content", ["", "text,label\n", "text,label\n,0\n"])
def test_a_source_without_text_is_an_error(tmp_path: Path, content: str) -> None:
    path = tmp_path / "a.csv"
    path.write_text(content, encoding="utf-8")
    with pytest.raises(DataError, match=r"Expected .* Try "):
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
def test_an_unreadable_file_is_a_data_error(tmp_path: Path, name: str, content: bytes) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    with pytest.raises(DataError, match=r"be readable|be UTF-8 \(line"):
        read(str(path))


def test_a_missing_file_is_named(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"gone\.csv' to exist"):
        read({"train": str(tmp_path / "gone.csv")})


def test_an_unknown_source_lists_what_is_known() -> None:
    with pytest.raises(DataError, match=r"'nosuch'.*generated:moods.*amazon_stars"):
        resolve_sources("nosuch")
    with pytest.raises(DataError, match="generated:moods"):
        resolve_sources("generated:dreams")


def test_a_folder_needs_one_train_file(tmp_path: Path, write) -> None:
    write("a/test.csv", ROWS)
    with pytest.raises(DataError, match=r"train\.csv.*test\.csv"):
        resolve_sources(str(tmp_path / "a"))
    write("a/train.csv", ROWS)
    (tmp_path / "a" / "train.jsonl").write_text("", encoding="utf-8")
    with pytest.raises(DataError, match=r"'train\.csv', 'train\.jsonl'"):
        resolve_sources(str(tmp_path / "a"))


def test_a_path_is_relative_to_the_current_directory(tmp_path: Path, write, monkeypatch) -> None:
    write("meld/train.csv", ROWS)
    monkeypatch.chdir(tmp_path)
    assert read("./meld").tables["train"].text == ("one", "two", "three")


def test_sources_of_one_name_are_told_apart(tmp_path: Path, write) -> None:
    for parent in ("a", "b"):
        write(f"{parent}/hospital/train.csv", ROWS)
    found = resolve_sources([str(tmp_path / p / "hospital") for p in ("a", "b")])
    assert [one.name for one in found] == ["hospital-1", "hospital-2"]


def test_the_catalog_finds_its_folder_by_the_variable(tmp_path: Path, write, monkeypatch) -> None:
    write("sst5/train.csv", ROWS)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    source = read("sst5")
    assert source.class_names == load_catalog()["sst5"].labels
    assert source.tables["train"].origin == "sst5/train.csv"
    assert source.values is not None and source.values["very negative"] == (-2.0,)


def test_a_catalog_set_that_is_not_at_hand_says_what_to_fetch(monkeypatch) -> None:
    monkeypatch.delenv("FEDKD_DATA", raising=False)
    with pytest.raises(DataError) as caught:
        resolve_sources("meld")
    for part in ("train.csv", "text, label", "FEDKD_DATA", "declare-lab/MELD", "path"):
        assert part in str(caught.value)


@pytest.mark.parametrize("spec", ["hub:nobody/nothing@v1", "sst5"])
def test_a_hub_out_of_reach_says_how_to_go_on(spec: str, monkeypatch) -> None:
    monkeypatch.delenv("FEDKD_DATA", raising=False)

    def refuse(*_: object, **__: object) -> None:
        raise ConnectionError("no route to host")

    monkeypatch.setattr(datasets, "load_dataset", refuse)
    with pytest.raises(DataError, match=r"no route to host.*train\.csv"):
        read(spec)


def test_a_hub_set_brings_its_label_names(monkeypatch) -> None:
    features = datasets.Features(
        {"text": datasets.Value("string"), "label": datasets.ClassLabel(names=["no", "yes"])}
    )
    rows = datasets.Dataset.from_dict({"text": ["a", "b"], "label": [1, 0]}, features=features)
    asked = []

    def answer(name: str, revision: str | None) -> datasets.DatasetDict:
        asked.append((name, revision))
        return datasets.DatasetDict({"train": rows, "test": rows, "unsupervised": rows})

    monkeypatch.setattr(datasets, "load_dataset", answer)
    source = read("hub:owner/name@abc")
    assert asked == [("owner/name", "abc")]
    assert source.class_names == ("no", "yes") and source.name == "name"
    assert set(source.tables) == {"train", "test"} and source.tables["train"].label == ("yes", "no")


def test_labels_json_belongs_to_the_column_label(tmp_path: Path, write) -> None:
    write("a/train.csv", [("one", 0, 1)], header=("text", "label", "mood"))
    (tmp_path / "a" / "labels.json").write_text('["no", "yes"]', encoding="utf-8")
    folder = str(tmp_path / "a")
    assert read(folder).class_names == ("no", "yes")
    assert read(folder, ColumnNames("text", "mood", None)).class_names is None
    (tmp_path / "a" / "labels_mood.json").write_text('["sad", "glad"]', encoding="utf-8")
    assert read(folder, ColumnNames("text", "mood", None)).class_names == ("sad", "glad")
    for names in (["no", "no"], ["no", "no "], ["no", None], ["no", ["yes"]], {"0": "no"}, []):
        (tmp_path / "a" / "labels.json").write_text(json.dumps(names), encoding="utf-16")
        with pytest.raises(DataError, match=r"labels\.json' to list different names"):
            read(folder)


def test_numbers_in_single_precision_name_labels_as_they_are_written(tmp_path: Path) -> None:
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


def test_every_entry_of_the_catalog_hangs_together() -> None:
    for name, entry in load_catalog().items():
        assert len(set(entry.labels)) == len(entry.labels) > 1, name
        assert entry.columns[:2] == ("text", "label") and entry.origin and entry.license, name
        assert entry.values is None or len(entry.values) == len(entry.labels), name
        assert entry.coordinates is None or set(entry.coordinates) == set(entry.labels), name
        assert "train" in entry.files and not entry.folder.startswith("/"), name
        assert entry.revision is None or len(entry.revision) == 40, name


def test_the_catalog_agrees_with_the_real_folders(real_data: Path) -> None:
    folders = {path.name for path in real_data.iterdir() if path.is_dir()}
    assert folders <= {entry.folder for entry in load_catalog().values()}
    for entry in load_catalog().values():
        if entry.folder not in folders:
            continue
        folder = real_data / entry.folder
        names = json.loads((folder / "labels.json").read_text(encoding="utf-8"))
        assert tuple(names) == entry.labels
        header = (folder / entry.files["train"]).read_text(encoding="utf-8").splitlines()[0]
        assert tuple(header.split(",")) == entry.columns
        meta = folder / "label_meta.json"
        if meta.is_file():
            held = json.loads(meta.read_text(encoding="utf-8"))
            points = {k: tuple(v) for k, v in held.get("coordinates", {}).items()}
            assert tuple(held.get("positions", ())) == (entry.values or ())
            assert points == (entry.coordinates or {})
