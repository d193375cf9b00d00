"""Tests for loading, preprocessing and splitting topic corpora."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fedkd.app.prepare.topic_data import read_corpus, split_corpus
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.load import parse_scenario
from fedkd.errors import DataError, ScenarioError
from fedkd.topics.config import PreprocessingConfig
from fedkd.topics.data.corpus import build_corpus, load_corpus
from fedkd.topics.data.documents import TokenizedDocuments
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.model.predict import filter_to_vocabulary
from fedkd.topics.model.settings import check_num_topics
from tests.errors import codes, raises
from tests.topics.small_run import small_topics


def write_octis(folder: Path, corpus: str, vocabulary: str = "cat\ndog\nfish\n") -> str:
    folder.mkdir(exist_ok=True)
    (folder / "corpus.tsv").write_text(corpus, encoding="utf-8")
    (folder / "vocabulary.txt").write_text(vocabulary, encoding="utf-8")
    return str(folder)


def test_octis_corpus_is_loaded_without_preprocessing(tmp_path: Path) -> None:
    source = write_octis(tmp_path, "dog cat dog\ttrain\tb\nfish\tval\ta\ncat\ttest\t\n")
    corpus = load_corpus(source)
    assert corpus.vocabulary == ("cat", "dog", "fish")
    assert corpus.texts == ("dog cat dog", "fish", "cat")
    assert corpus.class_names == ("a", "b")
    assert corpus.labels is not None
    assert corpus.labels.tolist() == [1, 0, -1]
    assert corpus.splits.tolist() == ["train", "val", "test"]
    assert corpus.warnings == ()


def test_integer_labels_sort_numerically_and_index_class_names(tmp_path: Path) -> None:
    source = write_octis(tmp_path, "dog\ttrain\t10\ncat\ttrain\t9\n")
    assert load_corpus(source).class_names == ("9", "10")
    (tmp_path / "labels.json").write_text(json.dumps([f"name {i}" for i in range(11)]))
    corpus = load_corpus(source)
    assert corpus.labels is not None
    assert [corpus.class_names[i] for i in corpus.labels] == ["name 10", "name 9"]


def test_dropped_documents_and_unused_words_trigger_warnings(tmp_path: Path) -> None:
    corpus = load_corpus(write_octis(tmp_path, "dog\nzebra\n\nzebra cat\n"))
    assert corpus.texts == ("dog", "cat")
    assert corpus.labels is None
    assert codes(corpus.warnings) == ["short_documents", "unused_words"]
    assert [w.details for w in corpus.warnings] == [{"count": 2, "first_row": 2}, {"count": 1}]


@pytest.mark.parametrize(
    ("corpus", "vocabulary", "code"),
    [
        ("dog\tnowhere\ta\n", "dog\n", "unknown_split"),
        ("dog\n", "dog\ncat\ndog\n", "duplicate_word"),
        ("", "dog\n", "empty_file"),
        ("zebra\n", "dog\n", "empty_corpus"),
    ],
)
def test_malformed_octis_corpus_is_rejected(
    tmp_path: Path, corpus: str, vocabulary: str, code: str
) -> None:
    with raises(DataError, code=code):
        load_corpus(write_octis(tmp_path, corpus, vocabulary))


def test_undeclared_class_is_rejected(tmp_path: Path) -> None:
    source = write_octis(tmp_path, "dog\ttrain\t0\ncat\ttrain\t2\n")
    (tmp_path / "labels.json").write_text('["a", "b"]')
    with raises(DataError, code="unknown_label", value="2"):
        load_corpus(source)


def test_missing_vocabulary_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "corpus.tsv").write_text("dog\n")
    with raises(DataError, code="not_found"):
        load_corpus(str(tmp_path))


def test_raw_texts_are_normalized_and_filtered(tmp_path: Path) -> None:
    rows = [
        "The café and a DOG!",
        "dogs, Dog; cafe\u0301 12 ab",
        "a dog on the isle",
        "the and of it",
    ]
    lines = ["text,label", *(f'"{row}",{i % 2}' for i, row in enumerate(rows))]
    (tmp_path / "train.csv").write_text("\n".join(lines) + "\n", encoding="utf-8")
    (tmp_path / "test.csv").write_text('text,label\n"café unseen dog",1\n', encoding="utf-8")
    corpus = load_corpus(str(tmp_path), preprocessing=PreprocessingConfig(min_df=2, max_df=1.0))
    assert corpus.vocabulary == ("café", "dog")
    assert corpus.texts == ("café dog", "dog café", "dog", "café dog")
    assert corpus.splits.tolist() == ["train", "train", "train", "test"]
    (dropped,) = (warning for warning in corpus.warnings if warning.code == "short_documents")
    assert dropped.details == {"count": 1, "first_row": 4}
    unlabeled = load_corpus(str(tmp_path), label=None, preprocessing=PreprocessingConfig(min_df=1))
    assert unlabeled.labels is None


@pytest.mark.parametrize(("label", "labeled"), [("label", True), ("topic", False)])
def test_read_corpus_applies_label_column_and_preprocessing(tmp_path, label, labeled) -> None:
    rows = [f"{word} {word} plain,{word}" for word in ("alpha", "beta")] * 3
    (tmp_path / "train.csv").write_text(f"text,{label}\n" + "\n".join(rows), encoding="utf-8")
    values = {
        "name": "raw",
        "data": {"source": str(tmp_path)},
        "clients": {"count": 2},
        "topics": {"preprocessing": {"min_df": 2, "max_df": 1.0}},
        "method": [{"name": "topics"}],
    }
    corpus = read_corpus(parse_scenario(values), 0)
    assert corpus.vocabulary == ("alpha", "beta", "plain")
    assert corpus.class_names == (("alpha", "beta") if labeled else ())
    common = {"preprocessing": {"min_df": 2, "max_df": 3}}
    assert read_corpus(parse_scenario(values | {"topics": common}), 0).vocabulary == (
        "alpha",
        "beta",
    )
    with raises(DataError, key="data.label_column", value="genre"):
        named = {"source": str(tmp_path), "label_column": "genre"}
        read_corpus(parse_scenario(values | {"data": named}), 0)
    with raises(ScenarioError, key="topics.preprocessing.min_df"):
        parse_scenario(values | {"topics": {"preprocessing": {"min_df": 0}}})


def test_empty_vocabulary_error_points_to_min_df(tmp_path: Path) -> None:
    (tmp_path / "train.csv").write_text("text\nalpha\nbeta\n", encoding="utf-8")
    with raises(DataError, key="topics.preprocessing.min_df", code=None):
        load_corpus(str(tmp_path), label=None)


def test_generated_corpus_is_seeded_and_matches_true_topics() -> None:
    # The second seed evicts the cached corpus.
    one, other, same = (load_corpus("generated:topics", seed=seed) for seed in (1, 2, 1))
    assert one.texts == same.texts
    assert one.texts != other.texts
    assert one.topics is not None
    assert one.labels is not None
    np.testing.assert_allclose(one.topics.sum(axis=1), 1, atol=1e-12)
    # Each class is generated from two topics, which should best match its word counts.
    bags = Vocabulary(one.vocabulary).to_bow(one.texts)
    for label in range(len(one.class_names)):
        counts = bags[one.labels == label].sum(axis=0)
        nearest = np.argsort(-(one.topics @ counts))[:2]
        assert set(nearest) == {2 * label, 2 * label + 1}


def test_num_topics_is_bounded_by_corpus_size() -> None:
    tokens = (("cat", "dog"), ("dog",), ("fish",))
    origins = tuple(("here", row) for row in (1, 2, 3))
    documents = TokenizedDocuments(tokens, ("train",) * 3, origins, None, ())
    small = build_corpus(documents, ("cat", "dog", "fish", "owl"))
    with raises(DataError, code="empty_corpus"):
        build_corpus(documents, ("absent",))
    two_words = build_corpus(replace(documents, tokens=(("cat", "dog"),) * 3), ("cat", "dog"))
    for num_topics, corpus in ((1, small), (4, small), (3, two_words)):
        with raises(DataError, key="num_topics", value=num_topics):
            check_num_topics(num_topics, {"words": len(corpus.vocabulary), "texts": len(corpus)})
    check_num_topics(3, {"words": len(small.vocabulary), "texts": len(small)})


@pytest.mark.parametrize(
    ("name", "documents", "words", "mean"),
    [("m10", 8355, 1696, 5.91), ("20newsgroups", 16309, 1612, 48.29)],
)
def test_benchmark_corpora_match_published_statistics(
    real_data: Path, name: str, documents: int, words: int, mean: float
) -> None:
    if not (real_data / name / "corpus.tsv").is_file():
        pytest.skip(f"{name} has no corpus.tsv")
    corpus = load_corpus(name)
    assert (len(corpus), len(corpus.vocabulary)) == (documents, words)
    assert np.mean([len(text.split()) for text in corpus.texts]) == pytest.approx(mean, abs=0.005)
    assert int(np.sum(corpus.splits == "train")) == {"m10": 5847, "20newsgroups": 11415}[name]
    assert corpus.labels is not None
    assert corpus.labels.min() == 0
    assert corpus.warnings == ()


def test_split_drops_duplicates_of_test_documents(tmp_path: Path) -> None:
    lines = [f"cat dog{' fish' * (i % 7)}\ttrain" for i in range(21)]
    lines += ["cat dog fish\ttest", "dog cat\ttest", "cat dog\ttest"]
    folder = write_octis(tmp_path, "".join(f"{line}\n" for line in lines))
    data = {"source": folder, "transfer": {"from": "train", "max_samples": 5}}
    scenario = small_topics(tmp_path, data=data)
    corpus = read_corpus(scenario, 0)
    split = split_corpus(scenario, corpus, 0)
    train_texts = {corpus.texts[row] for row in (*split.public, *split.private)}
    assert train_texts == {f"cat dog{' fish' * count}" for count in range(2, 7)}
    assert (len(split.public), len(split.private), len(split.test)) == (5, 10, 3)
    assert [(w.code, w.details) for w in split.warnings] == [("test_duplicates", {"count": 6})]


WORDS = ("足球", "比赛", "面包", "黄油")


def chinese(separator: str) -> str:
    rows = [separator.join((WORDS[n % 4], WORDS[n // 4 % 4], WORDS[n // 16])) for n in range(60)]
    return "\n".join(["text", *rows])


@pytest.mark.parametrize("separator", [" ", ""])
def test_chinese_words_are_found_with_or_without_spaces(tmp_path: Path, separator: str) -> None:
    (tmp_path / "a.csv").write_text(chinese(separator), encoding="utf-8")
    with raises(DataError, key="topics.preprocessing.min_word_length"):
        load_corpus(str(tmp_path / "a.csv"), preprocessing=PreprocessingConfig(min_word_length=5))
    short = PreprocessingConfig(max_df=1.0)
    assert set(load_corpus(str(tmp_path / "a.csv"), preprocessing=short).vocabulary) == set(WORDS)
    assert filter_to_vocabulary(["（足球，比赛）!"], frozenset(WORDS)) == [["足球", "比赛"]]


@pytest.mark.parametrize(
    ("text", "preprocessing", "code"),
    [
        ("text\n" + "always these words\n" * 9, {"max_df": 1.0}, "too_few_documents"),
    ],
    ids=["identical"],
)
def test_plan_rejects_degenerate_corpus(
    tmp_path: Path, text: str, preprocessing: dict[str, float], code: str
) -> None:
    (tmp_path / "a.csv").write_text(text, encoding="utf-8")
    data = {"source": str(tmp_path / "a.csv")}
    with raises(DataError, code=code):
        make_plan(small_topics(tmp_path, data=data, topics={"preprocessing": preprocessing}))
