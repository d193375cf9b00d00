"""Every file format works at every entry point, and other exports get advice that works."""

import gzip
import json
from decimal import Decimal
from pathlib import Path

import numpy as np
import pandas as pd
import pyreadstat
import pytest
from torch.utils.data import DataLoader

import fedkd
from fedkd.app.cli.init import init
from fedkd.app.prepare.deployed.classifier_setup import read_labeled_file
from fedkd.app.prepare.deployed.topic_setup import read_documents
from fedkd.app.run.calibrate import calibrate_student
from fedkd.app.run.student_predictions import write_predictions
from fedkd.app.scenario.load import load_scenario, parse_scenario
from fedkd.data.config import DataConfig
from fedkd.data.readers.sources import find_client_files
from fedkd.data.readers.tables import SUFFIXES
from fedkd.data.roles.questions import check_label_lists
from fedkd.data.schema import DataSchema
from fedkd.data.split.corpus import load_corpus, load_unlabeled
from fedkd.data.types.spec import InputSpec
from fedkd.errors import JOIN_TEXTS, ArgumentError, DataError, StructuredError
from fedkd.federation.client_settings import ClientDataConfig, PrivateFile
from fedkd.topics.data import corpus as topics
from tests.errors import raises
from tests.workbooks import write_workbook

LABELS = ["bad", "good"] * 20
TEXTS = [f"my order {row} was really {label}" for row, label in enumerate(LABELS)]
ROWS = pd.DataFrame({"text": TEXTS, "label": LABELS})
# `ROWS`, as ReadStat's C interface writes them. No Python library writes this format.
SAS_ROWS = Path(__file__).resolve().with_name("reviews.sas7bdat.gz")
VECTORS = np.random.default_rng(0).normal(size=(len(LABELS), 2))


def write_records(convert):
    return lambda file: file.write_text(
        json.dumps(list(map(convert, TEXTS, LABELS, strict=True)), indent=1)
    )


def label_studio(text, label):
    result = {"from_name": "label", "value": {"choices": [label]}}
    return {"data": {"text": text}, "annotations": [{"result": [result]}]}


SCALARS = [True, np.True_, Decimal("1.5"), pd.Timestamp(0), pd.Timedelta(1), pd.NaT, pd.NA]
WRITERS = {
    ".csv": lambda file: ROWS.to_csv(file, index=False),
    ".CSV": lambda file: ROWS.to_csv(file, index=False),
    ".tsv": lambda file: ROWS.to_csv(file, index=False, sep="\t"),
    ".parquet": ROWS.to_parquet,
    ".json": lambda file: ROWS.to_json(file, orient="records"),
    ".jsonl": lambda file: ROWS.to_json(file, orient="records", lines=True),
    ".npz": lambda file: np.savez(file, x=VECTORS, y=LABELS),
    ".xlsx": lambda file: write_workbook(file, rows=[ROWS.columns, *ROWS.to_numpy()]),
    ".dta": lambda file: ROWS.to_stata(file, write_index=False),
    ".xpt": lambda file: pyreadstat.write_xport(ROWS, str(file)),
    ".sas7bdat": lambda file: file.write_bytes(gzip.decompress(SAS_ROWS.read_bytes())),
    "lines.json": lambda file: ROWS.to_json(file, orient="records", lines=True),
    "label_studio.json": write_records(label_studio),
    "doccano.json": write_records(lambda text, label: {"text": text, "label": [label]}),
    "prodigy.json": write_records(lambda x, y: {"text": x, "label": y, "answer": "accept"}),
}


def read_inputs(scenario):
    """Return all samples that a run of a scenario would read."""
    splits = load_corpus(scenario.data, scenario.labels, 0).splits
    return [sample for split in splits.values() for sample in split.inputs]


def read_topic_inputs(scenario):
    return topics.load_corpus(scenario.data.source, scenario.data, scenario.topics).samples.inputs


def run_init(folder, monkeypatch):
    """Return the samples of the scenario that ``init`` writes. Planning it would take too long."""
    monkeypatch.setattr("fedkd.app.cli.init._plan_draft", lambda *_: None)
    monkeypatch.setattr("fedkd.app.cli.init._print_summary", lambda *_, **__: None)
    monkeypatch.setattr(
        "fedkd.app.cli.init._write_scenario", lambda file, text, *_: file.write_text(text)
    )
    init(Path(folder), [Path("mine.toml")], label="label")
    return read_inputs(load_scenario("mine.toml"))


def run_source(source, kind):
    data = {"source": source, "input_type": kind}
    return read_inputs(parse_scenario({"name": "a", "data": data, "clients": {"count": 2}}))


@pytest.fixture(scope="module")
def students(tmp_path_factory):
    """Return a directory with a saved student for each input type."""
    folder = tmp_path_factory.mktemp("students")
    for kind, inputs, model in (("text", TEXTS, "bow"), ("table", VECTORS, "mlp")):
        teacher = np.tile(np.eye(2), (20, 1))
        student = fedkd.distill(
            [teacher], inputs, {"model": model, "epochs": 1}, class_names=LABELS[:2]
        )
        student.save(folder / kind)
    return folder


def run_predict(student, files):
    write_predictions(student, files, Path("out.csv"))
    return pd.read_csv("out.csv").prediction.dropna()


def run_calibrate(student, files):
    results = [calibrate_student(student, file, Path("calibrated"))[0] for file in files]
    return range(sum(result.num_samples for result in results))


def test_calibrate_reads_a_class_in_each_of_its_letter_cases(students, tmp_path):
    labels = [LABELS[0], LABELS[0].upper(), LABELS[1]] * 10
    rows = pd.DataFrame({"text": [f"text {n}" for n in range(30)], "label": labels})
    rows.to_csv(file := tmp_path / "cases.csv", index=False)
    result, _ = calibrate_student(students / "text", str(file), tmp_path / "calibrated")
    assert result.num_samples == 30


def read_transfer(files, kind):
    return load_unlabeled(files, DataConfig(source=files, input_type=kind))[0]


def read_as_client(files, read, kind):
    found = [PrivateFile.find(Path(), "data.path", file) for file in files]
    return [x for file in found for x in read(file, ClientDataConfig(input_type=kind))[0].inputs]


def test_every_suffix_has_a_writer():
    assert WRITERS.keys() >= set(SUFFIXES)


@pytest.mark.slow
@pytest.mark.parametrize("ending", WRITERS)
def test_every_format_is_read_at_every_entry_point(dry_fit, students, monkeypatch, ending):
    kind = "table" if ending == ".npz" else "text"
    suffix = Path(f"a{ending}").suffix
    files = [f"sites/north{suffix}", f"sites/south{suffix}"]
    splits = {split: f"splits/{split}{suffix}" for split in ("train", "test")}
    for file in map(Path, [*files, *splits.values()]):
        file.parent.mkdir(exist_ok=True)
        WRITERS[ending](file)
    routes = {
        "fit files": lambda: read_inputs(dry_fit(files)[0]),
        "fit directory": lambda: read_inputs(dry_fit("sites")[0]),
        "init": lambda: run_init("sites", monkeypatch),
        "source files": lambda: run_source(files, kind),
        "source directory": lambda: run_source("splits", kind),
        "source splits": lambda: run_source(splits, kind),
        "predict": lambda: run_predict(students / kind, files),
        "calibrate": lambda: run_calibrate(students / kind, files),
        "transfer": lambda: read_transfer(files, kind),
        "client": lambda: read_as_client(files, read_labeled_file, kind),
    }
    if kind == "text":
        routes["topics"] = lambda: read_topic_inputs(dry_fit(files, topics=2)[0])
        routes["topic client"] = lambda: read_as_client(files, read_documents, kind)
    counts = {name: len(route()) for name, route in routes.items()}
    assert counts == dict.fromkeys(routes, 2 * len(ROWS))


def test_json_files_in_a_directory_are_data_only_if_they_hold_records(tmp_path):
    for name in ("north.csv", "north.json", "south.json", "labels_mood.json"):
        WRITERS[Path(name).suffix](tmp_path / name)
    (tmp_path / "mine.schema.json").write_text('{"fields": [\n{"name": "a"}\n]}')
    (tmp_path / "classes.json").write_text('["bad", "good"]')
    assert [file.name for file in find_client_files(tmp_path)] == ["north.csv", "south.json"]
    (tmp_path / "cat.png").touch()  # A list of objects now annotates the images.
    assert [file.name for file in find_client_files(tmp_path)] == ["north.csv"]


@pytest.mark.parametrize("indent", [None, 2])
def test_records_inside_an_object_are_refused_with_their_key(dry_fit, indent):
    response = {"tickets": ROWS.to_dict("records"), "next_page": None}
    Path("a.json").write_text(json.dumps(response, indent=indent))
    with raises(StructuredError, code="wrapped_records", value="tickets"):
        dry_fit(["a.json", ROWS])


@pytest.mark.parametrize("model", [{"student": "bow"}, {"teachers": ["bow", "bow"]}])
def test_named_text_model_makes_an_export_a_text(dry_fit, model):
    others = {f"field{size}": np.arange(len(ROWS)) % size for size in range(3, 11)}
    export = ROWS.rename(columns={"text": "summary"}).assign(**others)
    assert dry_fit([export, export])[0].data.input_type == "table"
    assert dry_fit([export, export], **model)[0].data.text_column == "summary"


@pytest.mark.parametrize("text", [["a", "b", "c"], "a,b,c", None])
def test_several_text_columns_are_told_to_join(dry_fit, text):
    frame = pd.DataFrame({"a": TEXTS, "b": TEXTS, "c": TEXTS, "label": LABELS})
    with pytest.raises(StructuredError) as caught:
        dry_fit([frame, frame], text=text, student="bow")
    assert JOIN_TEXTS in caught.value.hint


@pytest.mark.parametrize("text", [["b", "a"], ("b", "a"), "b,a"])
def test_two_text_columns_are_a_pair_in_the_given_order(dry_fit, text):
    frame = pd.DataFrame({"a": TEXTS, "b": TEXTS[::-1], "label": LABELS})
    data = dry_fit([frame, frame], text=text)[0].data
    assert (data.input_type, data.input_columns) == ("pair", ("b", "a"))


@pytest.mark.parametrize(
    ("first", "second", "options", "input_type"),
    [
        (TEXTS, TEXTS[::-1], {}, "pair"),
        (["shoes", "tea"], TEXTS, {}, "pair"),
        (["足球", "天气"], [f"今天的比赛{chr(0x4E00 + i)}很好" for i in range(99)], {}, "pair"),
        (TEXTS, TEXTS[::-1], {"text": False}, "table"),
        (["New York", "San Jose"], ["head nurse", "night porter", "cook"], {}, "table"),
        (TEXTS, [1.5, 2.5, 4.0], {}, "table"),
    ],
)
def test_tuples_of_texts_are_pairs(dry_fit, first, second, options, input_type):
    rows = [(first[i % len(first)], second[i % len(second)]) for i in range(len(LABELS))]
    assert dry_fit([(rows, LABELS)] * 2, **options)[0].data.input_type == input_type


@pytest.mark.parametrize(
    "convert",
    [
        lambda rows, _: rows,
        lambda rows, _: rows.to_dict("records"),
        lambda rows, _: (rows.text, rows.label),
        lambda rows, _: (VECTORS[rows.index], rows.label),
        lambda rows, file: rows.to_csv(file, index=False) or file,
    ],
    ids=["frames", "records", "texts", "arrays", "files"],
)
def test_pair_of_splits_is_refused_and_works_as_a_dict(dry_fit, convert):
    splits = {"train": convert(ROWS[:30], "a.csv"), "test": convert(ROWS[30:], "b.csv")}
    with raises(TypeError, key="sites[0]", code="splits_as_pair"):
        dry_fit([tuple(splits.values())] * 2)
    scenario, _ = dry_fit([splits] * 2)
    assert len(load_corpus(scenario.data, scenario.labels, 0).splits["test"]) == 2 * 10


def test_pair_of_loaders_is_refused_as_splits(dry_fit):
    with raises(TypeError, code="splits_as_pair"):
        dry_fit([(DataLoader(TEXTS), DataLoader(TEXTS))] * 2)


@pytest.mark.parametrize(
    "cell", ["c##r", "r#c#", "r | c#", "r/go/c#", "r go", ["r", "go"], "['r', 'go']"]
)
def test_cell_with_several_classes_is_refused_with_code_that_keeps_one(cell):
    singles = ["c#", "r", "go"]
    if isinstance(cell, list):
        singles = [[name] for name in singles]
    frame = pd.DataFrame({"tag": [*singles, cell]})
    with pytest.raises(DataError) as caught:
        check_label_lists("tag", list(frame.tag), is_chosen=False)
    (code,) = (part for part in caught.value.hint.split("`") if part.startswith("df["))
    exec(code, {"df": frame, "CLASS": "r"})
    assert set(frame.tag) == {"c#", "r", "go"}


@pytest.mark.parametrize(
    "classes",
    [["1", "5", "1,5", "1.5", "1/5", "1-5"], ["north", "east", "north-east"], ["A", "A+", "A/V"]],
)
def test_symbols_within_a_class_are_no_separators(classes):
    assert not check_label_lists("label", classes, is_chosen=False)


@pytest.mark.parametrize("cells", [["fine", 404, 2.5, None], [404], [np.nan], SCALARS])
def test_student_reads_a_column_of_texts_as_fit_does(cells):
    frame = pd.DataFrame({"text": cells}, dtype=object)
    expected = ["" if pd.isna(cell) else str(cell) for cell in cells]
    for data in (frame, frame.text, frame.to_numpy(), frame.to_dict("records")):
        assert list(InputSpec().read(data, "inputs")) == expected
    pairs = InputSpec("pair").read(frame.assign(text_pair="b"), "inputs")
    assert [first for first, _ in pairs] == expected


@pytest.mark.parametrize("cell", [{"a"}, range(2), Path("a.txt"), object()])
def test_other_object_among_texts_is_refused(cell):
    for data in (["fine", cell], pd.Series(["fine", cell]), pd.DataFrame({"text": ["fine", cell]})):
        with raises(TypeError, key="inputs[1]"):
            InputSpec().read(data, "inputs")


def test_number_in_a_list_of_texts_is_a_text_for_fit_and_the_student(dry_fit):
    texts = [404, *TEXTS[1:]]
    expected = ["404", *TEXTS[1:]]
    assert set(read_inputs(dry_fit([(texts, LABELS)] * 2)[0])) == set(expected)
    assert list(InputSpec().read(texts, "inputs")) == expected


def numbers(num_columns):
    values = np.random.default_rng(0).normal(size=(len(LABELS), num_columns))
    return pd.DataFrame(values).add_prefix("g").assign(label=LABELS)


def test_repeated_columns_of_a_dataframe_are_numbered_unless_they_are_the_label(dry_fit):
    scenario, _ = dry_fit([numbers(2).set_axis(["a", "a", "label"], axis=1)] * 2)
    assert DataSchema.read(scenario.data.schema_).names == ("a", "a.1")
    with raises(ArgumentError, value="y"):
        dry_fit([numbers(2).set_axis(["a", "y", "y"], axis=1)] * 2, "y")


def test_wide_table_gets_fewer_queries(dry_fit, monkeypatch):
    monkeypatch.setattr("fedkd.app.infer.settings.MAX_QUERY_CELLS", 24_000)
    sizes = [dry_fit([numbers(n)] * 2)[0].plan.sampling.num_samples for n in (3, 6)]
    assert sizes == [8000, 4000]


@pytest.mark.slow
def test_any_printable_site_name_and_working_directory_works(tmp_path, monkeypatch):
    (tmp_path / "東京\u3000病院").mkdir()
    monkeypatch.chdir(tmp_path / "東京\u3000病院")
    names = ["St\xa0Mary", "می\u200cرود", "Ward 3/4", "#12", "<18 years", "a[1](b)"]
    rows = numbers(1 + len(names))
    sites = {
        name: rows[[f"g{n}", "label"]].set_axis(["a", "label"], axis=1)
        for n, name in enumerate(names)
    }
    small = {"run.baselines": False, "data.transfer.max_samples": 100, "algorithm.rounds": 1}
    result = fedkd.fit(sites, teachers={"Ward 3/4": "mlp"}, overrides=small, progress=False)
    expected = ["St\xa0Mary", "می\u200cرود", "Ward 3-4", "#12", "-18 years", "a[1](b)"]
    assert sorted(result.seeds[0].read_manifest().clients) == sorted(expected)


def test_refusal_of_a_site_names_its_file(dry_fit):
    ROWS.to_csv("north.csv", index=False)
    ROWS.assign(label="x" * 1001).to_csv("south.csv", index=False)
    with raises(ArgumentError, code="long_cell", mentions="south.csv"):
        dry_fit(["north.csv", "south.csv"], "label")
