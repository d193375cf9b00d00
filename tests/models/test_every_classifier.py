"""Common tests for all classifier types."""

import pickle
import random
from copy import deepcopy
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import softmax
from fedkd.errors import ModelError
from fedkd.metrics.calibration import negative_log_likelihood
from fedkd.models import saved_classifier as saved
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.models.output_calibration import calibrate
from fedkd.models.training import trainer
from fedkd.models.training.trainer import History
from tests.errors import raises

from .conftest import LABELS, make, sentences

TEXTS, Y_TRUE = sentences(80)
# Inference through the low-level API, as an alternative to the README example.
LOW_LEVEL_EXAMPLE = """
from pathlib import Path

from fedkd.models.saved_classifier import load_class_names, load_classifier
from fedkd.models.training.trainer import predict_proba

folder = Path("this folder")
classifier = load_classifier(folder)
probabilities = predict_proba(classifier, ["a text"])  # (num_texts, num_classes)
print(load_class_names(folder)[probabilities[0].argmax()])
"""


def train(model: TrainableModel, seed: int = 0) -> tuple[Classifier, History]:
    with single_thread():
        classifier = make(model, TEXTS, seed)
        loss = trainer.hard_label_loss(Y_TRUE)
        return classifier, trainer.fit(classifier, TEXTS, loss, model, seed=seed)


# Train each model once for all tests that do not modify it.
trained = cache(train)


def weights(classifier: Classifier) -> torch.Tensor:
    tensors = classifier.module.state_dict().values()
    return torch.cat([tensor.flatten().float() for tensor in tensors])


def global_state() -> tuple[bytes, object, bytes]:
    numpy_state = np.random.get_state()[1]
    return torch.get_rng_state().numpy().tobytes(), random.getstate(), numpy_state.tobytes()


@pytest.mark.slow
def test_training_depends_only_on_seed_and_preserves_global_rng(
    model: TrainableModel, tmp_path: Path
):
    first, _ = trained(model)
    torch.manual_seed(3)
    before = global_state()
    again, _ = train(model)
    assert np.array_equal(trainer.predict_proba(first, TEXTS), trainer.predict_proba(again, TEXTS))
    again.save(tmp_path, LABELS)
    saved.load_classifier(tmp_path)
    assert global_state() == before
    assert torch.equal(weights(first), weights(again))
    assert not torch.equal(weights(first), weights(train(model, seed=1)[0]))


@pytest.mark.slow
def test_save_load_and_pickle_preserve_predictions(model: TrainableModel, tmp_path: Path):
    built, _ = trained(model)
    built.save(tmp_path / "model", LABELS)
    loaded = saved.load_classifier(tmp_path / "model")
    assert loaded.num_classes == len(LABELS)
    assert saved.load_class_names(tmp_path / "model") == LABELS
    assert torch.equal(weights(built), weights(loaded))
    # Some CPUs round differently with unaligned, memory-mapped weights. Copies are aligned.
    for parameter in (*built.module.parameters(), *loaded.module.parameters()):
        parameter.data = parameter.data.clone()
    assert np.array_equal(trainer.predict_proba(built, TEXTS), trainer.predict_proba(loaded, TEXTS))
    unpickled = pickle.loads(pickle.dumps(loaded))
    np.testing.assert_allclose(
        trainer.predict_proba(unpickled, TEXTS), trainer.predict_proba(built, TEXTS), atol=1e-6
    )
    suffixes = {file.suffix for file in (tmp_path / "model").rglob("*") if file.is_file()}
    assert suffixes <= {".json", ".safetensors", ".md", ".txt"}


@pytest.mark.slow
def test_saved_model_readme_example_runs(
    model: TrainableModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    trained(model)[0].save(tmp_path, LABELS)
    readme = (tmp_path / "README.md").read_text(encoding="utf-8")
    for code in (readme.partition("```python\n")[2].partition("```")[0], LOW_LEVEL_EXAMPLE):
        exec(code.replace("this folder", str(tmp_path)), {})
        printed = capsys.readouterr().out
        assert any(label in printed for label in LABELS)


@pytest.mark.slow
def test_saved_model_files_are_reproducible(model: TrainableModel, tmp_path: Path):
    for name in ("first", "second"):
        trained(model)[0].save(tmp_path / name, LABELS)
    for file in (tmp_path / "first").iterdir():
        assert file.read_bytes() == (tmp_path / "second" / file.name).read_bytes()
        assert str(tmp_path).encode() not in file.read_bytes()


@pytest.mark.slow
def test_predictions_are_independent_of_order_and_batch_size(model: TrainableModel):
    built, _ = trained(model)
    probs = trainer.predict_proba(built, TEXTS)
    order = np.random.default_rng(0).permutation(len(TEXTS))
    shuffled = trainer.predict_proba(built, [TEXTS[i] for i in order], batch_size=7)
    assert probs.dtype == np.float64
    np.testing.assert_allclose(probs.sum(axis=1), 1, atol=1e-12)
    np.testing.assert_allclose(shuffled, probs[order], atol=1e-5)
    assert np.ptp(probs, axis=0).max() > 1e-3


def test_predict_proba_accepts_featurized_inputs(model: TrainableModel):
    built, _ = trained(model)
    inputs = built.featurize(TEXTS)
    assert len(inputs) == len(TEXTS)
    assert np.array_equal(trainer.predict_proba(built, inputs), trainer.predict_proba(built, TEXTS))
    indices = np.array([5, 2, 40])
    np.testing.assert_allclose(
        torch.softmax(built.logits(inputs, indices).detach().double(), dim=-1).numpy(),
        trainer.predict_proba(built, inputs)[indices],
        atol=1e-5,
    )


@pytest.mark.slow
def test_calibration_rescales_logits_and_reduces_nll(model: TrainableModel, tmp_path: Path):
    built = deepcopy(trained(model)[0])
    probs = trainer.predict_proba(built, TEXTS)
    calibrated, temperature = calibrate(built, built.featurize(TEXTS), Y_TRUE)
    after = trainer.predict_proba(calibrated, TEXTS)
    assert abs(temperature - 1) > 0.01
    np.testing.assert_allclose(after, softmax(np.log(probs) / temperature), atol=1e-4)
    assert negative_log_likelihood(after, Y_TRUE) < negative_log_likelihood(probs, Y_TRUE)
    calibrated.save(tmp_path, LABELS)
    np.testing.assert_allclose(
        trainer.predict_proba(saved.load_classifier(tmp_path), TEXTS), after, atol=1e-6
    )


def test_fit_restores_weights_with_lowest_validation_loss(model: TrainableModel):
    built, history = trained(model)
    loss = trainer.hard_label_loss(Y_TRUE)
    val_indices = trainer.train_val_split(len(TEXTS), model.validation_fraction, 0)[1]
    measured = trainer.mean_loss(built, built.featurize(TEXTS), loss, val_indices)
    assert measured == pytest.approx(min(history.val_loss), abs=1e-6)
    assert history.best_epoch == int(np.argmin(history.val_loss))


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 5])
def test_fit_handles_tiny_single_class_dataset(model: TrainableModel, count: int):
    texts, labels = TEXTS[:count], np.zeros(count, np.int64)
    built = make(model, texts)
    history = trainer.fit(built, texts, trainer.hard_label_loss(labels), model, seed=0)
    assert any(w.code == "no_validation_set" for w in history.warnings) == (count < 4)
    probs = trainer.predict_proba(built, ["a text unlike any other", "", "!?"])
    assert np.isfinite(probs).all()


def test_empty_input_fails_in_fit_but_not_in_predict(model: TrainableModel):
    built = make(model, TEXTS)
    loss = trainer.hard_label_loss(np.empty(0, np.int64))
    with raises(ModelError, code="no_samples"):
        trainer.fit(built, [], loss, model, seed=0)
    assert trainer.predict_proba(built, []).shape == (0, len(LABELS))


def test_save_rejects_wrong_number_of_class_names(model: TrainableModel, tmp_path: Path):
    with raises(ModelError, key="class_names"):
        make(model, TEXTS).save(tmp_path, ("only", "two"))
