"""Tests of the MLP, subclass heads and penultimate-layer embeddings."""

from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import softmax
from fedkd.data.types import to_inputs
from fedkd.errors import DataError, ModelError
from fedkd.models import saved_classifier as classifier
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.bow.model import BagOfWords
from fedkd.models.featurized import Subset
from fedkd.models.hf.transformer import Transformer
from fedkd.models.output_calibration import calibrate
from fedkd.models.output_layout import OutputLayout
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training import trainer
from fedkd.models.training.embeddings import embed, head_weights
from tests.errors import raises

from .conftest import LABELS, make, sentences

RNG = np.random.default_rng(0)
VECTORS = RNG.normal(size=(90, 4))
ROWS = to_inputs(VECTORS)
Y_TRUE = ((VECTORS[:, 0] > 0).astype(np.int64) + (VECTORS[:, 1] > 0)).astype(np.int64)
MLP_CONFIG = MLP(hidden_sizes=(16, 8), max_steps=120, batch_size=32)
SMALL_TRANSFORMER = Transformer(
    num_layers=1, hidden_size=16, num_heads=2, vocab_size=300, max_length=32
)


@cache
def trained() -> Classifier:
    classifier = make(MLP_CONFIG, ROWS)
    trainer.fit(classifier, ROWS, trainer.hard_label_loss(Y_TRUE), MLP_CONFIG, seed=0)
    return classifier


def test_mlp_fits_training_data_and_reloads(tmp_path: Path):
    built = trained()
    probs = trainer.predict_proba(built, ROWS)
    assert (probs.argmax(axis=1) == Y_TRUE).mean() > 0.8
    built.save(tmp_path, LABELS)
    np.testing.assert_array_equal(
        trainer.predict_proba(classifier.load_classifier(tmp_path), ROWS), probs
    )
    with raises(DataError, value="x3"):
        built.featurize(VECTORS[:, :3])


def test_fit_runs_exactly_max_steps_deterministically():
    model = MLP_CONFIG.model_copy(update={"max_steps": 7})
    seen: list[int] = []
    truth = torch.from_numpy(Y_TRUE)

    def loss(logits: torch.Tensor, indices: torch.Tensor) -> torch.Tensor:
        if logits.requires_grad:
            seen.append(len(indices))
        return torch.nn.functional.cross_entropy(logits, truth[indices])

    weights = []
    for _ in range(2):
        built = make(model, ROWS)
        history = trainer.fit(built, ROWS, loss, model, seed=0)
        weights.append(torch.cat([p.detach().flatten() for p in built.module.parameters()]))
    assert len(seen) == 14 and seen[:3] == [32, 32, 26]
    assert torch.equal(*weights)
    assert history.num_val == 0 and len(history.val_loss) == 2


def test_embeddings_times_head_weights_equal_logits_up_to_bias():
    texts = sentences(30)[0]
    for model in (
        BagOfWords(hidden_size=8),
        SMALL_TRANSFORMER,
        MLP_CONFIG,
    ):
        samples = ROWS if model is MLP_CONFIG else texts
        built = make(model, samples)
        embeddings = embed(built, samples)
        head = head_weights(built)
        assert embeddings.shape == (len(samples), head.shape[1]) and head.shape[0] == len(LABELS)
        logits = (
            built.logits(built.featurize(samples), np.arange(len(samples)))
            .detach()
            .double()
            .numpy()
        )
        bias = logits - embeddings.astype(np.float64) @ head.T
        np.testing.assert_allclose(bias, np.broadcast_to(bias[:1], bias.shape), atol=1e-5)


def test_embed_rejects_bow_without_hidden_layer():
    texts = sentences(30)[0]
    with raises(ModelError, key="model.hidden_size", value=0):
        embed(make(BagOfWords(), texts), texts)


@pytest.mark.parametrize(
    ("model", "layout"),
    [
        (MLP_CONFIG, OutputLayout(2, 4)),
        (MLP_CONFIG, OutputLayout(2, 4, temperature=4.0)),
        (MLP_CONFIG, OutputLayout(2, 4)),
        (BagOfWords(), OutputLayout(2, 4)),
        (SMALL_TRANSFORMER, OutputLayout(2, 4)),
    ],
    ids=str,
)
def test_student_with_pseudo_subclass_outputs_predicts_classes_after_reload(
    model: TrainableModel, layout: OutputLayout, tmp_path: Path
):
    texts = ROWS if model is MLP_CONFIG else sentences(40)[0]
    inner = model.build(layout.num_outputs(3), seed=0, public_inputs=texts, fit_inputs=texts)
    if isinstance(model, BagOfWords):
        torch.nn.init.normal_(inner.module.weight, generator=torch.Generator().manual_seed(0))
    student = MarginalizedClassifier(3, inner, layout)
    probs = trainer.predict_proba(student, texts)
    assert probs.shape == (len(texts), 3) and np.ptp(probs) > 0
    student.save(tmp_path, LABELS)
    assert classifier.load_class_names(tmp_path) == LABELS
    loaded = classifier.load_classifier(tmp_path)
    assert loaded.num_classes == 3
    np.testing.assert_array_equal(trainer.predict_proba(loaded, texts), probs)
    assert (tmp_path / "README.md").read_text()
    (tmp_path / "subclasses.json").write_text("{}")
    with raises(ModelError, key="subclasses.json"):
        classifier.load_classifier(tmp_path)


def test_mlp_hidden_layer_initialization_is_independent_of_output_size():
    plain, wide = (
        MLP_CONFIG.build(count, seed=3, public_inputs=ROWS, fit_inputs=ROWS) for count in (3, 15)
    )
    # The first layer's further units are the linear path, one per output, and start at zero.
    pairs = zip(plain.module.hidden.parameters(), wide.module.hidden.parameters(), strict=True)
    for one, other in pairs:
        assert torch.equal(one, other[: len(one)]) and not other[len(one) :].any()


def test_subset_predictions_match_indexed_predictions():
    built = trained()
    inputs = built.featurize(ROWS)
    indices = np.array([5, 3, 70])
    np.testing.assert_allclose(
        trainer.predict_proba(built, Subset(inputs, indices)),
        trainer.predict_proba(built, inputs)[indices],
        atol=1e-6,
    )


@pytest.mark.parametrize("layout", [OutputLayout(2, 3, temperature=4.0), OutputLayout(1, 2)])
def test_lelp_student_is_temperature_scaled_on_class_probabilities(layout, tmp_path):
    inner = MLP_CONFIG.build(layout.num_outputs(3), seed=0, public_inputs=ROWS, fit_inputs=ROWS)
    student = MarginalizedClassifier(3, inner, layout)
    with torch.no_grad():
        for weight in inner.module.parameters():
            noise = torch.randn(weight.shape, generator=torch.Generator().manual_seed(1))
            weight.add_(noise, alpha=0.5)
    probs = trainer.predict_proba(student, ROWS)
    calibrated, temperature = calibrate(student, student.featurize(ROWS), Y_TRUE)
    calibrated.save(tmp_path, LABELS)
    after = trainer.predict_proba(classifier.load_classifier(tmp_path), ROWS)
    assert abs(temperature - 1) > 0.01
    np.testing.assert_allclose(after, softmax(np.log(probs) / temperature), atol=1e-4)
