"""Laws of the bag of words."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from scipy import sparse
from sklearn.feature_extraction.text import TfidfVectorizer

from fedkd.errors import ModelError
from fedkd.models import classifier
from fedkd.models.bow.config import BagOfWords
from fedkd.models.bow.tfidf import SparseInputs, TfIdf
from fedkd.models.serialization import METADATA_FILE, read_weights, write_weights
from fedkd.training import trainer

from .conftest import LABELS, make, sentences

TEXTS, TRUTH = sentences(80)
SHORT = BagOfWords(epochs=4)


def dense(rows: SparseInputs, columns: int) -> np.ndarray:
    return sparse.csr_array(
        (rows.values, rows.columns, rows.ragged.offsets), shape=(len(rows), columns)
    ).toarray()


def test_features_are_tfidf_with_light_bigrams_where_no_words_collide():
    features = TfIdf.fit(TEXTS, 2**20)
    peer = TfidfVectorizer(ngram_range=(1, 2), sublinear_tf=True, norm=None)
    counts = peer.fit_transform(TEXTS).toarray()
    bigram = np.array([" " in name for name in peer.get_feature_names_out()])
    kept = ~bigram | ((counts > 0).sum(axis=0) >= 2)
    expected = (counts * np.where(bigram, 0.5, 1) * np.sqrt(peer.idf_))[:, kept]
    expected /= np.linalg.norm(expected, axis=1, keepdims=True)
    rows = dense(features.transform(TEXTS), len(features.buckets))
    assert rows.shape == expected.shape
    np.testing.assert_allclose(rows @ rows.T, expected @ expected.T, atol=1e-6)


@pytest.mark.parametrize("hidden", [0, 8])
@pytest.mark.parametrize("features", [1, 16, 2**18])
def test_the_sparse_product_equals_the_dense_one(hidden: int, features: int):
    model = BagOfWords(hidden_size=hidden, num_features=features, epochs=2)
    built = make(model, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(TRUTH), model, seed=0)
    inputs = built.featurize(["", *TEXTS])
    state = {name: tensor.double().numpy() for name, tensor in built.module.state_dict().items()}
    logits = dense(inputs, len(built.features.buckets)) @ state["weight"] + state["bias"]
    if hidden:
        logits = np.maximum(logits, 0) @ state["out.weight"].T + state["out.bias"]
    found = built.logits(inputs, np.arange(len(inputs))).detach().numpy()
    np.testing.assert_allclose(found, logits, atol=1e-4)


@pytest.mark.parametrize(
    ("name", "damaged"),
    [
        ("weight", lambda weight: weight[:, :1]),
        ("bias", lambda bias: bias[:1]),
        ("out.weight", lambda weight: weight[:1]),
        ("features.idf", lambda idf: idf[:-1]),
        ("more", lambda _: torch.ones(1)),
    ],
)
def test_weights_that_do_not_fit_are_named(
    name: str, damaged: Callable[[torch.Tensor | None], torch.Tensor], tmp_path: Path
):
    make(BagOfWords(hidden_size=8), TEXTS).save(tmp_path, LABELS)
    tensors = read_weights(tmp_path)
    write_weights(tmp_path, tensors | {name: damaged(tensors.get(name))})
    with pytest.raises(ModelError, match=name):
        classifier.load_classifier(tmp_path)


@pytest.mark.parametrize("change", [{"labels": LABELS[:2]}, {"hidden_size": 0}, {"hidden_size": 5}])
def test_a_card_that_does_not_fit_the_weights_is_refused(change: dict[str, Any], tmp_path: Path):
    make(BagOfWords(hidden_size=8), TEXTS).save(tmp_path, LABELS)
    card = json.loads((tmp_path / METADATA_FILE).read_text())
    (tmp_path / METADATA_FILE).write_text(json.dumps(card | change))
    with pytest.raises(ModelError, match=METADATA_FILE):
        classifier.load_classifier(tmp_path)


def test_order_and_batch_size_change_no_bit():
    built = make(SHORT, TEXTS)
    trainer.fit(built, TEXTS, trainer.hard_label_loss(TRUTH), SHORT, seed=0)
    probs = trainer.predict_proba(built, TEXTS)
    order = np.random.default_rng(0).permutation(len(TEXTS))
    assert np.array_equal(trainer.predict_proba(built, [TEXTS[i] for i in order], 3), probs[order])


def test_rows_have_norm_one_or_zero():
    rows = TfIdf.fit(TEXTS, 2**18).transform([*TEXTS, "", "unheard-of"])
    norms = np.linalg.norm(dense(rows, 2**18), axis=1)
    np.testing.assert_allclose(norms, [1] * len(TEXTS) + [0, 0], atol=1e-6)


def test_the_number_of_threads_changes_no_bit():
    threads = torch.get_num_threads()
    found = []
    try:
        for count in (1, 2):
            torch.set_num_threads(count)
            built = make(SHORT, TEXTS)
            trainer.fit(built, TEXTS, trainer.hard_label_loss(TRUTH), SHORT, seed=0)
            found.append(trainer.predict_proba(built, TEXTS))
    finally:
        torch.set_num_threads(threads)
    assert np.array_equal(*found)


def test_the_idf_is_that_of_the_fit_text_alone():
    known = make(BagOfWords(), ["red red", "red apple", "apple tree", "tree"])
    assert trainer.predict_proba(known, ["blue sky"]).tolist() == [[1 / 3] * 3]
    assert not len(known.featurize(["blue sky"]).columns)


def test_a_folder_that_is_no_model_is_refused(tmp_path: Path):
    with pytest.raises(ModelError, match=r"hold fedkd\.json"):
        classifier.load_classifier(tmp_path)
    (tmp_path / "fedkd.json").write_text('{"format_version": 2, "kind": "tree", "labels": []}')
    with pytest.raises(ModelError, match="one of bow, encoder"):
        classifier.load_classifier(tmp_path)
    (tmp_path / "fedkd.json").write_text("nonsense")
    with pytest.raises(ModelError, match="describe a model"):
        classifier.load_classifier(tmp_path)
    make(BagOfWords(), TEXTS).save(tmp_path, LABELS)
    (tmp_path / "model.safetensors").write_bytes(b"cut off")
    with pytest.raises(ModelError, match="be a safetensors file"):
        classifier.load_classifier(tmp_path)
