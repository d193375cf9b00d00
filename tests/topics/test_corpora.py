"""Tests for loading, preprocessing and splitting topic corpora."""

import json
from pathlib import Path

import numpy as np
import pytest

from fedkd.app.prepare.topic_data import split_corpus
from fedkd.data.config import BaseReaderConfig
from fedkd.errors import DataError
from fedkd.topics.config import TopicsConfig
from fedkd.topics.data.corpus import load_corpus
from fedkd.topics.data.documents import TopicCorpus
from fedkd.topics.data.generated import _load_model
from fedkd.topics.data.vocabulary import Vocabulary
from tests.errors import raises
from tests.topics.small_run import small_topics


def load(source: str, seed: int = 0, **columns: str) -> TopicCorpus:
    return load_corpus(source, BaseReaderConfig(**columns), TopicsConfig(), seed)


def words(corpus: TopicCorpus) -> list[str]:
    """Return the words of each preprocessed document."""
    return [row for _, row in corpus.samples.inputs]


def write_octis(folder: Path, corpus: str, vocabulary: str = "cat\ndog\nfish\n") -> str:
    folder.mkdir(exist_ok=True)
    (folder / "corpus.tsv").write_text(corpus, encoding="utf-8")
    (folder / "vocabulary.txt").write_text(vocabulary, encoding="utf-8")
    return str(folder)


def test_octis_corpus_is_loaded_without_preprocessing(tmp_path: Path) -> None:
    source = write_octis(tmp_path, "dog cat dog\ttrain\tb\nfish\tval\ta\ncat\ttest\t\n")
    corpus = load(source)
    assert words(corpus) == ["dog cat dog", "fish", "cat"]
    assert corpus.class_names == ("a", "b")
    assert corpus.samples.label.tolist() == [1, 0, -1]
    assert corpus.is_test.tolist() == [False, False, True]
    assert corpus.warnings == ()


def test_integer_labels_sort_numerically_and_index_class_names(tmp_path: Path) -> None:
    source = write_octis(tmp_path, "dog\ttrain\t10\ncat\ttrain\t9\n")
    assert load(source).class_names == ("9", "10")
    (tmp_path / "labels.json").write_text(json.dumps([f"name {i}" for i in range(11)]))
    corpus = load(source)
    assert [corpus.class_names[i] for i in corpus.samples.label] == ["name 10", "name 9"]


def test_documents_without_a_known_word_are_dropped(tmp_path: Path) -> None:
    corpus = load(write_octis(tmp_path, "dog\nzebra\n\nzebra cat\n"))
    assert words(corpus) == ["dog", "cat"]
    assert corpus.class_names == ()
    assert [(w.code, w.details) for w in corpus.warnings] == [("short_documents", {"count": 2})]


@pytest.mark.parametrize(
    ("corpus", "vocabulary", "code"),
    [
        ("dog\tnowhere\ta\n", "dog\n", "unknown_split"),
        ("", "dog\n", "empty_file"),
    ],
)
def test_malformed_octis_corpus_is_rejected(
    tmp_path: Path, corpus: str, vocabulary: str, code: str
) -> None:
    with raises(DataError, code=code):
        load(write_octis(tmp_path, corpus, vocabulary))


def test_undeclared_class_is_rejected(tmp_path: Path) -> None:
    source = write_octis(tmp_path, "dog\ttrain\t0\ncat\ttrain\t2\n")
    (tmp_path / "labels.json").write_text('["a", "b"]')
    with raises(DataError, code="unknown_label", value="2"):
        load(source)


def test_missing_vocabulary_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "corpus.tsv").write_text("dog\n")
    with raises(DataError, code="not_found"):
        load(str(tmp_path))


def test_raw_texts_stay_as_they_are_and_labels_are_optional(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,topic\nThe DOG!,pet\nAn owl,\nA boat,sea\n")
    source = str(tmp_path / "a.csv")
    assert list(load(source).samples.inputs) == ["The DOG!", "An owl", "A boat"]
    assert load(source).class_names == ()
    labeled = load(source, label_column="topic")
    assert (labeled.class_names, labeled.samples.label.tolist()) == (("pet", "sea"), [0, -1, 1])
    with raises(DataError, key="data.label_column", value="topik", suggestion="topic"):
        load(source, label_column="topik")


def test_preprocessed_corpus_has_no_group_column() -> None:
    with raises(DataError, key="data.group_column"):
        load("generated:topics", group_column="author")


@pytest.mark.slow
def test_generated_corpus_is_seeded_and_matches_true_topics() -> None:
    # The second seed evicts the cached corpus.
    one, other, same = (load("generated:topics", seed=seed) for seed in (1, 2, 1))
    assert words(one) == words(same) != words(other)
    vocabulary, topics, *_ = _load_model()
    np.testing.assert_allclose(topics.sum(axis=1), 1, atol=1e-12)
    # Each class is generated from two topics, which should best match its word counts.
    bags = Vocabulary(vocabulary, np.ones(220)).count([row.split() for row in words(one)])
    for label in range(len(one.class_names)):
        counts = bags[one.samples.label == label].sum(axis=0)
        assert set(np.argsort(-(topics @ counts))[:2]) == {2 * label, 2 * label + 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "documents", "size", "mean"),
    [("m10", 8355, 1696, 5.91), ("20newsgroups", 16309, 1612, 48.29)],
)
def test_benchmark_corpora_match_published_statistics(
    real_data: Path, name: str, documents: int, size: int, mean: float
) -> None:
    if not (real_data / name / "corpus.tsv").is_file():
        pytest.skip(f"{name} has no corpus.tsv")
    corpus = load(name)
    tokens = " ".join(words(corpus)).split()
    assert (len(corpus.samples), len(set(tokens))) == (documents, size)
    assert len(tokens) / documents == pytest.approx(mean, abs=0.005)
    assert corpus.samples.label.min() == 0
    assert corpus.warnings == ()


def test_split_drops_duplicates_of_test_documents(tmp_path: Path) -> None:
    lines = [f"cat dog{' fish' * (i % 7)}\ttrain\ta" for i in range(21)]
    lines += ["cat dog fish\ttest\ta", "dog cat\ttest\tb", "cat dog\ttest\tb"]
    folder = write_octis(tmp_path, "".join(f"{line}\n" for line in lines))
    data = {"source": folder, "transfer": {"from": "train", "max_samples": 6}}
    scenario = small_topics(tmp_path, data=data)
    split = split_corpus(scenario, 0)
    train_texts = {text for text, _ in (*split.public.inputs, *split.private.inputs)}
    assert train_texts == {f"cat dog{' fish' * count}" for count in range(2, 7)}
    assert (len(split.public), len(split.private), len(split.test)) == (6, 9, 3)
    assert [(w.code, w.details) for w in split.warnings] == [("test_duplicates", {"count": 6})]
