from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.split.corpus import Corpus, load_corpus
from fedkd.errors import DataError, ScenarioError
from fedkd.text import normalize_text
from tests.errors import codes, raises


def load(source: object, labels: dict[str, object] | None = None, **data: object) -> Corpus:
    return load_corpus(DataConfig(source=source, **data), LabelsConfig(**(labels or {})), 0)  # type: ignore[arg-type]


def labeled_texts(corpus: Corpus, split: str = "train") -> list[tuple[str, str]]:
    rows = corpus.splits[split]
    return [(t, corpus.class_names[n]) for t, n in zip(rows.text, rows.label, strict=True)]


TEST = [("x", "pos"), ("y", "neg")]


def write_dataset(write, name: str, train: list, test: list | None = None, names: str = "") -> str:
    path = write(f"{name}/train.csv", train)
    if test is not None:
        write(f"{name}/test.csv", test)
    if names:
        (path.parent / "labels.json").write_text(names, encoding="utf-8")
    return str(path.parent)


def test_table_read_as_text_is_refused_with_the_setting_that_reads_it(write) -> None:
    rows = [(age, "ab"[age % 2]) for age in range(20, 60)]
    source = str(write("patients.csv", rows, header=("age", "label")))
    with raises(DataError, key="data.text_column", mentions=["data.input_type"]):
        load(source)
    assert load(source, input_type="table").class_names == ("a", "b")


def test_class_names_are_sorted_or_taken_from_labels_json(write) -> None:
    words = load(write_dataset(write, "words", [("a", "pos"), ("b", "neg")], TEST))
    assert words.class_names == ("neg", "pos")
    assert labeled_texts(words) == [("a", "pos"), ("b", "neg")]
    numbers = load(write_dataset(write, "n", [("a", 1), ("b", 0)], [("x", 1)], '["zero", "one"]'))
    assert numbers.class_names == ("zero", "one")
    assert labeled_texts(numbers) == [("a", "one"), ("b", "zero")]
    bare = load(write_dataset(write, "bare", [("a", 10), ("b", 9)], [("x", 9)]))
    assert bare.class_names == ("9", "10")


@pytest.mark.parametrize(
    ("train", "names"),
    [
        ([("a", 0), ("b", 2)], '["zero", "one"]'),
        ([("a", 0), ("b", "?")], '["zero", "one"]'),
        ([("a", 0), ("b", -1)], '["zero", "one"]'),
        ([("a", "zero"), ("b", "two")], '["zero", "one"]'),
        ([("a", "zero"), ("b", "")], ""),
    ],
)
def test_unknown_label_error_reports_row_number(write, train: list, names: str) -> None:
    with raises(DataError, code="bad_rows", mentions="train.csv") as caught:
        load(write_dataset(write, "a", train, [("x", train[0][1])], names))
    assert caught.value.value == [2]


def test_class_only_in_test_set_is_rejected_unless_declared(write) -> None:
    train, test = [("a", "neg"), ("b", "pos")], [("x", "pos"), ("y", "pso")]
    with raises(DataError, code="unseen_test_label", value="pso", mentions="test.csv"):
        load(write_dataset(write, "a", train, test))
    corpus = load(write_dataset(write, "b", train, test, '["neg", "pos", "pso"]'))
    assert len(corpus.splits["test"]) == 2
    (warning,) = corpus.warnings
    assert (warning.code, warning.details["name"]) == ("empty_class", "pso")
    kept = load(write_dataset(write, "c", train, test), {"keep": ["neg", "pos", "pso"]})
    assert kept.warnings == (warning,)


def test_rename_applies_before_keep_and_keep_sets_class_order(write) -> None:
    train = [("a", "joy"), ("b", "glee"), ("c", "anger"), ("d", "other")]
    source = write_dataset(write, "a", train, [("x", "joy"), ("y", "other")])
    corpus = load(source, {"rename": {"glee": "joy"}, "keep": ("joy", "anger")})
    assert corpus.class_names == ("joy", "anger")
    assert labeled_texts(corpus) == [("a", "joy"), ("b", "joy"), ("c", "anger")]
    assert labeled_texts(corpus, "test") == [("x", "joy")]
    assert [w.details["count"] for w in corpus.warnings if w.code == "excluded_classes"] == [2]
    with raises(DataError, key="labels.keep", value="glee"):
        load(source, {"rename": {"glee": "joy"}, "keep": ("glee", "anger")})
    with raises(DataError, key="labels.rename", value="gle", suggestion="glee"):
        load(source, {"rename": {"gle": "joy"}})
    with raises(DataError, key="labels.keep", code="too_few_classes"):
        load(source, {"keep": ("joy",)})


def test_multiple_sources_align_classes_by_name(write) -> None:
    one = write_dataset(write, "one", [("a", 0), ("b", 1)], [("x", 0)], '["neg", "pos"]')
    two = write_dataset(write, "two", [("c", 0), ("d", 1)], [("y", 0)], '["pos", "neg"]')
    corpus = load([one, two], domain_column="source")
    assert corpus.class_names == ("neg", "pos")
    assert labeled_texts(corpus) == [("a", "neg"), ("b", "pos"), ("c", "pos"), ("d", "neg")]
    assert labeled_texts(corpus, "test") == [("x", "neg"), ("y", "pos")]
    assert corpus.splits["train"].domain == ("one", "one", "two", "two")
    three = write_dataset(write, "three", [("e", 0), ("f", 1)], [("z", 1)], '["pos", "mixed"]')
    wider = load([one, three])
    assert wider.class_names == ("mixed", "neg", "pos")
    assert labeled_texts(wider) == [("a", "neg"), ("b", "pos"), ("e", "pos"), ("f", "mixed")]
    same = load([one, three], {"rename": {"mixed": "neg"}})
    assert same.class_names == ("neg", "pos")


def test_class_coordinates_survive_class_renaming_and_filtering(
    write, tmp_path, monkeypatch
) -> None:
    rows = [(f"text {n}", n) for n in range(4)]
    write_dataset(write, "amazon_stars", rows, rows)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    keep = {"keep": ("best", "1 star"), "rename": {"5 stars": "best"}}
    assert load("amazon_stars", keep).values == (5.0, 1.0)
    merged = load("amazon_stars", {"rename": {"1 star": "bad", "2 stars": "bad"}})
    assert merged.values is None
    (warning,) = (w for w in merged.warnings if w.code == "conflicting_positions")
    assert warning.details["classes"] == ["bad"]


def test_warns_about_sources_with_disjoint_classes(write) -> None:
    one = write_dataset(write, "one", [("a", "neg"), ("b", "pos")], [("x", "neg")])
    other = write_dataset(
        write, "other", [("c", "negative"), ("d", "positive")], [("y", "negative")]
    )
    assert "disjoint_classes" in codes(load([one, other]).warnings)
    renamed = load([one, other], {"rename": {"negative": "neg", "positive": "pos"}})
    assert "disjoint_classes" not in codes(renamed.warnings)


def test_warns_about_similar_class_names(write) -> None:
    rows = [("a", "caf\u00e9"), ("b", "cafe\u0301"), ("c", "Caf\u00e9"), ("d", "tea")]
    (warning,) = load(write_dataset(write, "a", rows, rows)).warnings
    assert warning.code == "similar_names"
    assert "'cafe\\u0301'" in warning and "'tea'" not in warning


def test_warns_about_rare_classes(write) -> None:
    train = [(f"{label} {n}", label) for label in ("bad", "good") for n in range(4)]
    assert not load(write_dataset(write, "enough", train, [("x", "bad"), ("y", "good")])).warnings
    rare = [(f"{label} {n}", label) for label in "abcdef" for n in range(3)]
    corpus = load(write_dataset(write, "rare", train + rare, [("x", "bad"), ("y", "good")]))
    (warning,) = corpus.warnings
    assert (warning.code, warning.details["classes"]) == ("rare_classes", list("abcdef"))
    kept = load(
        write_dataset(write, "kept", train + rare, [("x", "bad")]), {"keep": ["bad", "good"]}
    )
    assert "rare_classes" not in codes(kept.warnings)


@pytest.mark.parametrize("key", ["values", "coordinates"])
def test_class_positions_given_as_a_list_require_a_known_class_order(write, key: str) -> None:
    moods = ["very bad", "bad", "fine"]
    listed = (-1, 0, 1) if key == "values" else ((-1,), (0,), (1,))
    rows = [(f"text {name}", name) for name in moods]
    source = write_dataset(write, "a", rows, rows)
    with raises(ScenarioError, key=f"labels.{key}", value=list(listed)):
        load(source, {key: listed})
    assert load(source, {key: dict(zip(moods, listed, strict=True))}).class_names == tuple(
        sorted(moods)
    )
    assert load(source, {key: listed, "keep": moods}).class_names == tuple(moods)
    rows = [(f"text {n}", n) for n in (10, 9, 1)]
    numbers = write_dataset(write, "b", rows, rows)
    assert load(numbers, {key: listed}).class_names == ("1", "9", "10")
    rows = [(name, name) for name in moods]
    declared = write_dataset(write, "c", rows, rows, '["very bad", "bad", "fine"]')
    assert load(declared, {key: listed}).class_names == tuple(moods)


def test_holdout_split_is_stratified_and_disjoint_from_train(write) -> None:
    train = [(f"row {n}", "abc"[min(n % 10, 2)]) for n in range(500)]
    repeats = [(f" ROW  {n}", "abc"[min(n % 10, 2)]) for n in range(0, 500, 7)]
    path = str(write("all.csv", train + repeats))
    corpus = load(path, test_size=0.2)
    test, rest = corpus.splits["test"], corpus.splits["train"]
    assert len(test) + len(rest) == len(train) + len(repeats)
    assert not {normalize_text(t) for t in test.text} & {normalize_text(t) for t in rest.text}
    groups = Counter(
        corpus.class_names[n]
        for t, n in {
            (normalize_text(t), int(n)) for t, n in zip(test.text, test.label, strict=True)
        }
    )
    assert groups == {"a": 10, "b": 10, "c": 80}


def test_splits_are_invariant_to_row_order(write) -> None:
    rows = [(f"row {n}", "ab"[n % 2]) for n in range(200)]
    original = load(str(write("a.csv", rows)), max_samples=50)
    reordered = load(str(write("b.csv", rows[::-1])), max_samples=50)
    for split in ("train", "test"):
        assert set(labeled_texts(original, split)) == set(labeled_texts(reordered, split))
    assert len(original.splits["train"]) == 50
    other = load_corpus(
        DataConfig(source=str(write("c.csv", rows)), max_samples=50), LabelsConfig(), 1
    )
    assert set(other.splits["train"].text) != set(original.splits["train"].text)


def test_single_sample_class_stays_in_training_set(write) -> None:
    rows = [(f"row {n}", "common") for n in range(20)] + [("single", "rare")]
    corpus = load(str(write("a.csv", rows)), test_size=0.5)
    assert ("single", "rare") in labeled_texts(corpus)


def test_transfer_split_must_exist(write) -> None:
    source = write_dataset(write, "a", [("a", "pos"), ("b", "neg")], TEST)
    write("a/validation.csv", TEST)
    assert set(load(source, transfer={"from": "validation"}).splits) == {
        "train",
        "test",
        "validation",
    }
    with raises(DataError, key="data.transfer.from", value="extra"):
        load(source, transfer={"from": "extra"})


@pytest.mark.slow
def test_every_available_catalog_dataset_loads(real_data: Path) -> None:
    from fedkd.data.catalog.recipes import load_catalog

    for name, entry in load_catalog().items():
        if not (real_data / entry.folder / entry.splits["train"]).is_file():
            continue
        pair = {"input_type": "pair", "input_columns": ["premise", "hypothesis"]}
        corpus = load(name, **(pair if "premise" in entry.columns else {}))
        if "text" in entry.columns and "premise" in entry.columns:  # both joined
            assert len(load(name).splits["train"]) > 0
        for rows in corpus.splits.values():
            assert len(rows) == len(rows.label) == len(rows.domain) > 0
            assert rows.label.dtype == np.int64
            assert rows.label.min() >= 0 and rows.label.max() < len(corpus.class_names)
        assert not any(str(real_data) in warning for warning in corpus.warnings)
