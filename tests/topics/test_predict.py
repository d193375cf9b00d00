"""Tests for inference on raw texts with a saved topic model."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn.feature_extraction.text import CountVectorizer, TfidfVectorizer
from typer.testing import CliRunner

import fedkd
from fedkd._utils.files import read_json, read_rows
from fedkd.app.cli.app import app
from fedkd.app.run.student_predictions import predict_arguments
from fedkd.errors import ModelError
from fedkd.models.determinism import single_thread
from fedkd.topics.config import PreprocessingConfig, TopicModelConfig
from fedkd.topics.data.corpus import build_vectorizer, load_corpus
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.model.factory import train_model
from fedkd.topics.model.files import save_topic_model
from fedkd.topics.model.inference import topic_word_scores
from fedkd.topics.model.inputs import DocumentInputs
from fedkd.topics.model.network import build_network
from fedkd.topics.model.predict import filter_to_vocabulary, load_predictor
from fedkd.topics.model.settings import student_settings
from fedkd.topics.model.text_encoder import (
    WEIGHTS_FILE,
    fit_text_encoder,
    load_lsa,
    load_text_encoder,
)
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert
from tests.topics.synthetic import VOCAB_SIZE, make_architecture

NUM_TOPICS = 10


@pytest.fixture(scope="module")
def student(tmp_path_factory) -> Path:
    """Train and save a model without teachers. Dropout is off to keep the topics distinct."""
    corpus = load_corpus("generated:topics", seed=0)
    texts, vocabulary = corpus.texts[:1400], Vocabulary(tuple(sorted(corpus.vocabulary)))
    config = TopicModelConfig(num_topics=NUM_TOPICS, hidden_sizes=(50,), epochs=30, dropout=0.0)
    settings = student_settings(config, "lsa:64")
    encoder = fit_text_encoder(settings.encoder, texts)
    with single_thread():
        network, _ = train_model(
            settings, DocumentInputs(vocabulary.to_bow(texts), encoder.embed(texts)), seed=0
        )
    folder = tmp_path_factory.mktemp("student")
    save_topic_model(network, folder, vocabulary.words, encoder)
    return folder


def test_top_words_of_a_topic_are_assigned_to_that_topic(student):
    words = load_predictor(student).classes_
    texts = [row.upper() + ", indeed." for row in words]
    proportions = load_predictor(student).predict_proba(texts)
    assert (proportions.argmax(axis=1) == np.arange(NUM_TOPICS)).sum() >= 8
    np.testing.assert_allclose(proportions.sum(axis=1), 1)
    assert (proportions > 0).all() and all(load_predictor(student).predict(texts))


def test_saved_copy_keeps_the_predictions_and_the_card(student, tmp_path):
    source = shutil.copytree(student, tmp_path / "source")
    (source / "README.md").write_text("Trained without DP.")
    original = fedkd.load_student(source)
    shutil.rmtree(source)
    original.save(tmp_path / "copy")
    texts = original.classes_
    actual = fedkd.load_student(tmp_path / "copy").predict_proba(texts)
    np.testing.assert_array_equal(actual, original.predict_proba(texts))
    assert (tmp_path / "copy/README.md").read_text() == "Trained without DP."


def test_prediction_is_independent_of_batch(student):
    texts = load_predictor(student).classes_
    batched = load_predictor(student).predict_proba(texts)
    for text, proportions in zip(texts, batched, strict=True):
        single = load_predictor(student).predict_proba(["zzz", text])
        np.testing.assert_allclose(single[1], proportions, atol=1e-5)
        assert not load_predictor(student).predict(["zzz", text])[0] and np.isnan(single[0]).all()


def test_lsa_inference_matches_sklearn(student: Path):
    lsa = load_lsa(student)
    texts = [*load_corpus("generated:topics", seed=0).texts[-50:], "", "zzz"]
    reference = TfidfVectorizer(token_pattern=r"\S+", sublinear_tf=True, vocabulary=lsa.words)
    reference.idf_ = lsa.idf
    np.testing.assert_allclose(
        lsa.transform(texts), reference.transform(texts) @ lsa.components.T, atol=1e-7
    )


def test_model_card_example_runs(student):
    code = (student / "README.md").read_text(encoding="utf-8").split("```")[1]
    names: dict[str, Any] = {}
    exec(code.removeprefix("python").replace("path/to/student", str(student)), names)
    assert names["proportions"].shape == (1, NUM_TOPICS)


def test_load_student_matches_predictor(student):
    expected, loaded = load_predictor(student), fedkd.load_student(student)
    texts = ["rocket orbit", "…"]
    np.testing.assert_array_equal(loaded.predict_proba(texts), expected.predict_proba(texts))
    assert list(loaded.classes_) == list(expected.classes_)
    assert loaded.predict(texts)[1] == "", "the text has no in-vocabulary words"


def test_topics_are_named_by_their_highest_scoring_words(student):
    predictor = load_predictor(student)
    scores = topic_word_scores(predictor.model)
    for name, row in zip(predictor.classes_, scores, strict=True):
        ranked = sorted(zip(-row, predictor.vocabulary, strict=True))
        words = name.split()
        assert len(words) >= 3 and words == [word for _, word in ranked[: len(words)]]


def test_out_of_vocabulary_texts_have_nan_proportions(student):
    model, texts = load_predictor(student), ["", "42 !!"]
    assert not any(model.predict(texts)) and np.isnan(model.predict_proba(texts)).all()
    assert load_predictor(student).predict_proba([]).shape == (0, NUM_TOPICS)
    (line,) = predict_arguments(student, ["xyzzy"])
    assert line.split()[0] == "–" and line.endswith("| xyzzy")


def test_inference_tokenization_matches_training():
    raw = "Café naïve's rock'n'roll, the MOON_base (moon)\tnot-only x2 ab Straße."
    analyzer = CountVectorizer(token_pattern=r"(?u)\b\w{3,}\b").build_analyzer()
    assert build_vectorizer(PreprocessingConfig(stop_words=False)).build_analyzer()(
        raw
    ) == analyzer(raw)
    assert filter_to_vocabulary([raw], frozenset(analyzer(raw))) == [analyzer(raw)]
    octis = frozenset({"x2", "not-only", "system", "DNA", "t"})
    assert filter_to_vocabulary(["X2 not-only DNA t dna, System! other"], octis) == [
        ["x2", "not-only", "DNA", "t", "system"]
    ]


@pytest.mark.slow
def test_saved_student_is_self_contained(recorded, tmp_path):
    folder = recorded.run.seeds[0]
    test = read_rows(folder.public / "test.jsonl")["text"]
    (file,) = folder.public.glob("test-*.npy")
    student_dir = folder.root / "student"
    encoder = load_text_encoder(student_dir, read_json(student_dir / "fedkd.json"))
    np.testing.assert_allclose(encoder.embed(test).astype(float), np.load(file), atol=1e-3)
    lines = predict_arguments(recorded.run.folder, [test[0], "none"], "student-alone")
    assert len(lines) == 4
    proportions = [float(line.split()[0]) for line in lines[:3]]
    assert proportions == sorted(proportions, reverse=True)
    result = CliRunner().invoke(app, ["predict", str(recorded.run.folder), test[0]])
    assert result.exit_code == 0 and result.output.count(" | ") == 3
    with raises(ModelError, key="method", value="knot"):
        predict_arguments(recorded.run.folder, ["text"], "knot")
    copy = shutil.copytree(folder.student("student-alone"), tmp_path / "copy")
    assert predict_arguments(copy, [test[0], "none"]) == lines


def test_corrupt_or_missing_lsa_weights_are_reported(student, tmp_path):
    broken = shutil.copytree(student, tmp_path / "broken")
    (broken / WEIGHTS_FILE).write_bytes(b"short")
    with raises(ModelError, code="invalid_encoder"):
        load_predictor(broken).predict(["moon"])
    (broken / WEIGHTS_FILE).unlink()
    with raises(ModelError, code="invalid_encoder"):
        predict_arguments(broken, ["moon"])


def test_mismatched_sentence_encoder_is_rejected(tmp_path):
    bert = write_tiny_bert(tmp_path / "bert", ["a word3 here", "word7"])
    vocabulary, student = tuple(f"word{i}" for i in range(VOCAB_SIZE)), tmp_path / "student"
    network = build_network(make_architecture(embedding_dim=32), 0).eval()
    save_topic_model(network, student, vocabulary, fit_text_encoder(str(bert), []))
    text = ["Word3 word7 unseen"]
    proportions = load_predictor(student).predict_proba(text)
    assert all(load_predictor(student).predict(text))
    shutil.move(bert, student / "encoder")
    np.testing.assert_array_equal(load_predictor(student).predict_proba(text), proportions)
    shutil.rmtree(student / "encoder")
    write_tiny_bert(student / "encoder", ["other texts", "than before"])
    with raises(ModelError, key="encoder"):
        load_predictor(student).predict(text)
