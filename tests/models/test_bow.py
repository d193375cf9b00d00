"""Tests of the bag-of-words classifier and its TF-IDF features."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from sklearn.feature_extraction.text import TfidfVectorizer

from fedkd.errors import ModelError
from fedkd.models import saved_classifier
from fedkd.models.bow.model import BagOfWords
from fedkd.models.bow.tfidf import TfIdf
from fedkd.models.featurized import Subset
from fedkd.models.serialization import METADATA_FILE, read_weights, write_weights
from fedkd.models.training import trainer
from tests.errors import raises
from tests.models.ngrams import reference_ngrams, reference_trigrams

from .conftest import LABELS, make, sentences

TEXTS, Y_TRUE = sentences(80)
SHORT = BagOfWords(epochs=4)


def test_tfidf_matches_sklearn_with_downweighted_bigrams_and_trigrams():
    features = TfIdf.fit(TEXTS, 2**20)

    def analyze(text):
        return reference_ngrams(text) + [f" {trigram}" for trigram in reference_trigrams(text)]

    reference = TfidfVectorizer(analyzer=analyze, sublinear_tf=True, norm=None)
    counts = reference.fit_transform(TEXTS).toarray()
    bigram = np.array([" " in name for name in reference.get_feature_names_out()])
    mask = ~bigram | ((counts > 0).sum(axis=0) >= 2)
    expected = (counts * np.where(bigram, 0.5, 1) * np.sqrt(reference.idf_))[:, mask]
    expected /= np.linalg.norm(expected, axis=1, keepdims=True)
    rows = features.transform(TEXTS).matrix.toarray()
    assert rows.shape == expected.shape
    np.testing.assert_allclose(rows @ rows.T, expected @ expected.T, atol=1e-6)


@pytest.mark.parametrize("hidden", [0, 8])
@pytest.mark.parametrize("features", [1, 16, 2**18])
def test_bow_sparse_logits_match_dense_computation(hidden: int, features: int):
    model = BagOfWords(hidden_size=hidden, num_features=features, epochs=2)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), model, seed=0)
    inputs = built.featurize(["", *TEXTS])
    state = {name: tensor.double().numpy() for name, tensor in built.module.state_dict().items()}
    logits = inputs.matrix.toarray() @ state["weight"] + state["bias"]
    if hidden:
        logits = np.maximum(logits, 0) @ state["out.weight"].T + state["out.bias"]
    actual = built.logits(inputs, np.arange(len(inputs))).detach().numpy()
    np.testing.assert_allclose(actual, logits, atol=1e-4)
    subset = Subset(Subset(inputs, np.arange(1, 80)), np.array([7, 0, 3]))
    predicted = trainer.predict_logits(built, subset, batch_size=2)
    np.testing.assert_allclose(predicted, logits[[8, 1, 4]], atol=1e-4)


def test_logits_of_many_classes_do_not_depend_on_the_batch():
    built = BagOfWords().build(100, seed=0, fit_inputs=TEXTS)
    built.module.weight.normal_(generator=torch.Generator().manual_seed(0))
    logits = trainer.predict_logits(built, TEXTS)
    np.testing.assert_array_equal(logits, trainer.predict_logits(built, TEXTS, batch_size=1))


def test_a_loaded_linear_model_predicts_with_the_weights_of_its_module(tmp_path: Path):
    make(BagOfWords(), TEXTS).save(tmp_path, LABELS)
    loaded = saved_classifier.load_classifier(tmp_path)
    assert not trainer.predict_logits(loaded, TEXTS).any()
    with torch.inference_mode(), torch.device("meta"):
        module = loaded.module
    module.bias.add_(2)
    assert (trainer.predict_logits(loaded, TEXTS) == 2).all()


@pytest.mark.parametrize(
    ("name", "corrupt"),
    [
        ("weight", lambda weight: weight[:, :1]),
        ("bias", lambda bias: bias[:1]),
        ("out.weight", lambda weight: weight[:1]),
        ("features.idf", lambda idf: idf[:-1]),
        ("unexpected", lambda _: torch.ones(1)),
    ],
)
@pytest.mark.parametrize("hidden", [0, 8])
def test_load_bow_rejects_mismatched_tensors(
    hidden: int, name: str, corrupt: Callable[[torch.Tensor], torch.Tensor], tmp_path: Path
):
    make(BagOfWords(hidden_size=hidden), TEXTS).save(tmp_path, LABELS)
    tensors = read_weights(tmp_path)
    write_weights(tmp_path, tensors | {name: corrupt(tensors.get(name, torch.ones(2)))})
    with raises(ModelError, key="weights", mentions=() if name == "features.idf" else name):
        saved_classifier.load_classifier(tmp_path)


@pytest.mark.parametrize("change", [{"labels": LABELS[:2]}, {"hidden_size": 0}, {"hidden_size": 5}])
def test_load_bow_rejects_metadata_inconsistent_with_weights(
    change: dict[str, Any], tmp_path: Path
):
    make(BagOfWords(hidden_size=8), TEXTS).save(tmp_path, LABELS)
    metadata = json.loads((tmp_path / METADATA_FILE).read_text())
    (tmp_path / METADATA_FILE).write_text(json.dumps(metadata | change))
    with raises(ModelError, key="weights"):
        saved_classifier.load_classifier(tmp_path)


def test_bow_predictions_are_independent_of_order_and_batch_size():
    built = make(SHORT, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), SHORT, seed=0)
    probs = trainer.predict_proba(built, TEXTS)
    order = np.random.default_rng(0).permutation(len(TEXTS))
    shuffled = trainer.predict_proba(built, [TEXTS[i] for i in order], 3)
    np.testing.assert_allclose(shuffled, probs[order], rtol=1e-5)  # kernels depend on the shape


def test_tfidf_vectors_have_unit_or_zero_norm():
    rows = TfIdf.fit(TEXTS, 2**18).transform([*TEXTS, "", "qxz9"])
    norms = np.linalg.norm(rows.matrix.toarray(), axis=1)
    np.testing.assert_allclose(norms, [1] * len(TEXTS) + [0, 0], atol=1e-6)


def test_bow_training_is_independent_of_thread_count():
    threads = torch.get_num_threads()
    actual = []
    try:
        for count in (1, 2):
            torch.set_num_threads(count)
            built = make(SHORT, TEXTS)
            trainer.fit(built, TEXTS, trainer.hard_label_loss(Y_TRUE), SHORT, seed=0)
            actual.append(trainer.predict_proba(built, TEXTS))
    finally:
        torch.set_num_threads(threads)
    assert np.array_equal(*actual)


def test_bow_ignores_out_of_vocabulary_words():
    built = make(BagOfWords(), ["red red", "red apple", "apple tree", "tree"])
    assert trainer.predict_proba(built, ["blue sky"]).tolist() == [[1 / 3] * 3]
    assert not built.featurize(["blue sky"]).matrix.nnz


def test_load_classifier_rejects_missing_or_corrupt_files(tmp_path: Path):
    with raises(ModelError, key="folder"):
        saved_classifier.load_classifier(tmp_path)
    (tmp_path / "fedkd.json").write_text('{"format_version": 2, "kind": "tree", "labels": []}')
    with raises(ModelError, key="kind", value="tree"):
        saved_classifier.load_classifier(tmp_path)
    (tmp_path / "fedkd.json").write_text("nonsense")
    with raises(ModelError, key=METADATA_FILE):
        saved_classifier.load_classifier(tmp_path)
    make(BagOfWords(), TEXTS).save(tmp_path, LABELS)
    (tmp_path / "model.safetensors").write_bytes(b"cut off")
    with raises(ModelError, key="weights"):
        saved_classifier.load_classifier(tmp_path)
