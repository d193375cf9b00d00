from __future__ import annotations

from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from fedkd.data.corpus import Corpus, load_corpus
from fedkd.data.samples import normalize_text
from fedkd.errors import DataError, ScenarioError
from fedkd.scenario.config import DataConfig, LabelsConfig


def load(source: object, labels: dict[str, object] | None = None, **data: object) -> Corpus:
    return load_corpus(DataConfig(source=source, **data), LabelsConfig(**(labels or {})), 0)  # type: ignore[arg-type]


def named(corpus: Corpus, split: str = "train") -> list[tuple[str, str]]:
    rows = corpus.splits[split]
    return [(t, corpus.class_names[n]) for t, n in zip(rows.text, rows.label, strict=True)]


TEST = [("x", "pos"), ("y", "neg")]


def folder(write, name: str, train: list, test: list | None = None, names: str = "") -> str:
    path = write(f"{name}/train.csv", train)
    if test is not None:
        write(f"{name}/test.csv", test)
    if names:
        (path.parent / "labels.json").write_text(names, encoding="utf-8")
    return str(path.parent)


def test_strings_become_sorted_names_and_integers_index_the_sidecar(write) -> None:
    words = load(folder(write, "words", [("a", "pos"), ("b", "neg")], TEST))
    assert words.class_names == ("neg", "pos")
    assert named(words) == [("a", "pos"), ("b", "neg")]
    numbers = load(folder(write, "n", [("a", 1), ("b", 0)], [("x", 1)], '["zero", "one"]'))
    assert numbers.class_names == ("zero", "one")
    assert named(numbers) == [("a", "one"), ("b", "zero")]
    bare = load(folder(write, "bare", [("a", 10), ("b", 9)], [("x", 9)]))
    assert bare.class_names == ("9", "10")


@pytest.mark.parametrize(
    ("train", "names", "words"),
    [
        (
            [("a", 0), ("b", 2)],
            '["zero", "one"]',
            r"row of .*train\.csv with .*'2'.*zero, one.: 2\.",
        ),
        ([("a", 0), ("b", -1)], '["zero", "one"]', r"'-1'.*: 2\."),
        ([("a", "zero"), ("b", "two")], '["zero", "one"]', r"'two'.*zero, one.: 2\."),
        ([("a", "zero"), ("b", "")], "", r"1 row of .*train\.csv with no label: 2\."),
    ],
)
def test_an_unknown_label_names_its_row(write, train: list, names: str, words: str) -> None:
    with pytest.raises(DataError, match=words):
        load(folder(write, "a", train, [("x", train[0][1])], names))


def test_a_label_only_in_test_is_an_error_unless_declared(write) -> None:
    train, test = [("a", "neg"), ("b", "pos")], [("x", "pos"), ("y", "pso")]
    with pytest.raises(DataError, match=r"row 2 of .*test\.csv='pso'.*neg, pos"):
        load(folder(write, "a", train, test))
    corpus = load(folder(write, "b", train, test, '["neg", "pos", "pso"]'))
    assert len(corpus.splits["test"]) == 2
    (warning,) = corpus.warnings
    assert warning.startswith("1 rows") and ": 2 (kept)" in warning


def test_rename_comes_before_keep_and_keep_gives_the_order(write) -> None:
    train = [("a", "joy"), ("b", "glee"), ("c", "anger"), ("d", "other")]
    source = folder(write, "a", train, [("x", "joy"), ("y", "other")])
    corpus = load(source, {"rename": {"glee": "joy"}, "keep": ("joy", "anger")})
    assert corpus.class_names == ("joy", "anger")
    assert named(corpus) == [("a", "joy"), ("b", "joy"), ("c", "anger")]
    assert named(corpus, "test") == [("x", "joy")]
    assert sum("1 rows" in warning and "labels.keep" in warning for warning in corpus.warnings) == 2
    with pytest.raises(DataError, match=r"labels\.keep='glee'.*anger, joy"):
        load(source, {"rename": {"glee": "joy"}, "keep": ("glee", "anger")})
    with pytest.raises(DataError, match=r"labels\.rename='gle'.*anger, glee"):
        load(source, {"rename": {"gle": "joy"}})
    with pytest.raises(DataError, match="two or more"):
        load(source, {"keep": ("joy",)})


def test_a_union_maps_labels_by_name(write) -> None:
    one = folder(write, "one", [("a", 0), ("b", 1)], [("x", 0)], '["neg", "pos"]')
    two = folder(write, "two", [("c", 0), ("d", 1)], [("y", 0)], '["pos", "neg"]')
    corpus = load([one, two], domain_column="source")
    assert corpus.class_names == ("neg", "pos")
    assert named(corpus) == [("a", "neg"), ("b", "pos"), ("c", "pos"), ("d", "neg")]
    assert named(corpus, "test") == [("x", "neg"), ("y", "pos")]
    assert corpus.splits["train"].domain == ("one", "one", "two", "two")
    three = folder(write, "three", [("e", 0), ("f", 1)], [("z", 1)], '["pos", "mixed"]')
    wider = load([one, three])
    assert wider.class_names == ("mixed", "neg", "pos")
    assert named(wider) == [("a", "neg"), ("b", "pos"), ("e", "pos"), ("f", "mixed")]
    same = load([one, three], {"rename": {"mixed": "neg"}})
    assert same.class_names == ("neg", "pos")


def test_positions_follow_their_names_through_rename_and_keep(write, tmp_path, monkeypatch) -> None:
    rows = [(f"text {n}", n) for n in range(4)]
    folder(write, "amazon_stars", rows, rows)
    monkeypatch.setenv("FEDKD_DATA", str(tmp_path))
    keep = {"keep": ("best", "1 star"), "rename": {"5 stars": "best"}}
    assert load("amazon_stars", keep).values == (5.0, 1.0)
    merged = load("amazon_stars", {"rename": {"1 star": "bad", "2 stars": "bad"}})
    assert merged.values is None
    assert any("bad" in text and "labels.values" in text for text in merged.warnings)


def test_sources_that_share_no_label_are_named(write) -> None:
    one = folder(write, "one", [("a", "neg"), ("b", "pos")], [("x", "neg")])
    other = folder(write, "other", [("c", "negative"), ("d", "positive")], [("y", "negative")])
    told = "no label in common: neg, pos and negative, positive"
    assert told in " ".join(load([one, other]).warnings)
    renamed = load([one, other], {"rename": {"negative": "neg", "positive": "pos"}})
    assert told not in " ".join(renamed.warnings)


def test_labels_that_look_alike_are_named(write) -> None:
    rows = [("a", "caf\u00e9"), ("b", "cafe\u0301"), ("c", "Caf\u00e9"), ("d", "tea")]
    (warning,) = load(folder(write, "a", rows, rows)).warnings
    assert warning.startswith("labels ") and "'cafe\\u0301'" in warning and "tea" not in warning


def test_labels_with_next_to_no_rows_are_named_five_at_most(write) -> None:
    train = [(f"{label} {n}", label) for label in ("bad", "good") for n in range(4)]
    assert not load(folder(write, "enough", train, [("x", "bad"), ("y", "good")])).warnings
    rare = [(f"{label} {n}", label) for label in "abcdef" for n in range(3)]
    corpus = load(folder(write, "rare", train + rare, [("x", "bad"), ("y", "good")]))
    (told,) = corpus.warnings
    assert (
        "'a' (3), 'b' (3), 'c' (3), 'd' (3), 'e' (3) and 1 more" in told and "labels.keep" in told
    )
    kept = load(folder(write, "kept", train + rare, [("x", "bad")]), {"keep": ["bad", "good"]})
    assert "macro-F1" not in "".join(kept.warnings)


@pytest.mark.parametrize("key", ["values", "coordinates"])
def test_positions_are_listed_only_for_labels_with_an_order(write, key: str) -> None:
    moods = ["very bad", "bad", "fine"]
    listed = (-1, 0, 1) if key == "values" else ((-1,), (0,), (1,))
    rows = [(f"text {name}", name) for name in moods]
    source = folder(write, "a", rows, rows)
    with pytest.raises(ScenarioError, match=rf"labels\.{key}.* \"bad\" = .*-1.*, \"fine\" = .*0"):
        load(source, {key: listed})
    assert load(source, {key: dict(zip(moods, listed, strict=True))}).class_names == tuple(
        sorted(moods)
    )
    assert load(source, {key: listed, "keep": moods}).class_names == tuple(moods)
    rows = [(f"text {n}", n) for n in (10, 9, 1)]
    numbers = folder(write, "b", rows, rows)
    assert load(numbers, {key: listed}).class_names == ("1", "9", "10")
    rows = [(name, name) for name in moods]
    declared = folder(write, "c", rows, rows, '["very bad", "bad", "fine"]')
    assert load(declared, {key: listed}).class_names == tuple(moods)


def test_the_held_out_share_is_stratified_and_shares_no_text(write) -> None:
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


def test_hash_choices_do_not_depend_on_the_order_of_rows(write) -> None:
    rows = [(f"row {n}", "ab"[n % 2]) for n in range(200)]
    there = load(str(write("a.csv", rows)), max_samples=50)
    back = load(str(write("b.csv", rows[::-1])), max_samples=50)
    for split in ("train", "test"):
        assert set(named(there, split)) == set(named(back, split))
    assert len(there.splits["train"]) == 50
    other = load_corpus(
        DataConfig(source=str(write("c.csv", rows)), max_samples=50), LabelsConfig(), 1
    )
    assert set(other.splits["train"].text) != set(there.splits["train"].text)


def test_a_label_with_one_text_stays_in_training(write) -> None:
    rows = [(f"row {n}", "common") for n in range(20)] + [("single", "rare")]
    corpus = load(str(write("a.csv", rows)), test_size=0.5)
    assert ("single", "rare") in named(corpus)


def test_the_split_of_the_transfer_set_must_be_there(write) -> None:
    source = folder(write, "a", [("a", "pos"), ("b", "neg")], TEST)
    write("a/validation.csv", TEST)
    assert set(load(source, transfer={"from": "validation"}).splits) == {
        "train",
        "test",
        "validation",
    }
    with pytest.raises(DataError, match=r"transfer\.from='extra'.*one of test, train, validation"):
        load(source, transfer={"from": "extra"})


def test_every_real_set_loads(real_data: Path) -> None:
    from fedkd.data.catalog import load_catalog

    for name, entry in load_catalog().items():
        if not (real_data / entry.folder).is_dir():
            continue
        corpus = load(name)
        for rows in corpus.splits.values():
            assert len(rows) == len(rows.label) == len(rows.domain) > 0
            assert rows.label.dtype == np.int64
            assert rows.label.min() >= 0 and rows.label.max() < len(corpus.class_names)
        assert not any(str(real_data) in warning for warning in corpus.warnings)
