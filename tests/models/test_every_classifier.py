"""Laws that hold for every kind of classifier."""

from __future__ import annotations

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
from fedkd.models import classifier as saved
from fedkd.models.base import Classifier, TrainableModel
from fedkd.models.determinism import single_thread
from fedkd.training import trainer
from fedkd.training.calibration import calibrate
from fedkd.training.trainer import History

from .conftest import LABELS, make, sentences

TEXTS, TRUTH = sentences(80)
# What students of the first versions say of themselves.
FIRST_README = """
from pathlib import Path

from fedkd.models.classifier import load_class_names, load_classifier
from fedkd.training.trainer import predict_proba

folder = Path("this folder")
classifier = load_classifier(folder)
probabilities = predict_proba(classifier, ["a text"])  # (texts, labels)
print(load_class_names(folder)[probabilities[0].argmax()])
"""


def train(model: TrainableModel, seed: int = 0) -> tuple[Classifier, History]:
    with single_thread():
        classifier = make(model, TEXTS, seed)
        loss = trainer.hard_label_loss(TRUTH)
        return classifier, trainer.fit(classifier, TEXTS, loss, model, seed=seed)


# One training of each kind, for all tests that only ask.
trained = cache(train)


def weights(classifier: Classifier) -> torch.Tensor:
    tensors = classifier.module.state_dict().values()
    return torch.cat([tensor.flatten().float() for tensor in tensors])


def global_state() -> tuple[bytes, object, bytes]:
    numpy_state = np.random.get_state()[1]
    return torch.get_rng_state().numpy().tobytes(), random.getstate(), numpy_state.tobytes()


def test_seed_alone_decides_the_bits(model: TrainableModel, tmp_path: Path):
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


def test_saved_models_answer_alike_in_this_process_and_in_others(
    model: TrainableModel, tmp_path: Path
):
    built, _ = trained(model)
    built.save(tmp_path / "model", LABELS)
    loaded = saved.load_classifier(tmp_path / "model")
    assert loaded.num_classes == len(LABELS)
    assert saved.load_class_names(tmp_path / "model") == LABELS
    assert np.array_equal(trainer.predict_proba(built, TEXTS), trainer.predict_proba(loaded, TEXTS))
    sent = pickle.loads(pickle.dumps(loaded))
    np.testing.assert_allclose(
        trainer.predict_proba(sent, TEXTS), trainer.predict_proba(built, TEXTS), atol=1e-6
    )
    kinds = {file.suffix for file in (tmp_path / "model").rglob("*") if file.is_file()}
    assert kinds <= {".json", ".safetensors", ".md", ".txt"}


def test_code_in_the_readme_of_a_saved_model_runs(
    model: TrainableModel, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    trained(model)[0].save(tmp_path, LABELS)
    readme = (tmp_path / "README.md").read_text(encoding="utf-8")
    for code in (readme.partition("```python\n")[2].partition("```")[0], FIRST_README):
        exec(code.replace("this folder", str(tmp_path)), {})
        printed = capsys.readouterr().out
        assert any(label in printed for label in LABELS)


def test_saving_twice_writes_the_same_bytes(model: TrainableModel, tmp_path: Path):
    for name in ("first", "second"):
        trained(model)[0].save(tmp_path / name, LABELS)
    for file in (tmp_path / "first").iterdir():
        assert file.read_bytes() == (tmp_path / "second" / file.name).read_bytes()
        assert str(tmp_path).encode() not in file.read_bytes()


def test_probabilities_follow_their_text_in_any_order_and_batch(model: TrainableModel):
    built, _ = trained(model)
    probs = trainer.predict_proba(built, TEXTS)
    order = np.random.default_rng(0).permutation(len(TEXTS))
    shuffled = trainer.predict_proba(built, [TEXTS[i] for i in order], batch_size=7)
    assert probs.dtype == np.float64
    np.testing.assert_allclose(probs.sum(axis=1), 1, atol=1e-12)
    np.testing.assert_allclose(shuffled, probs[order], atol=1e-5)
    assert np.ptp(probs, axis=0).max() > 1e-3


def test_featurized_texts_serve_as_well_as_texts(model: TrainableModel):
    built, _ = trained(model)
    inputs = built.featurize(TEXTS)
    assert len(inputs) == len(TEXTS)
    assert np.array_equal(trainer.predict_proba(built, inputs), trainer.predict_proba(built, TEXTS))
    rows = torch.tensor([5, 2, 40])
    np.testing.assert_allclose(
        torch.softmax(built.logits(inputs, rows).detach().double(), dim=-1).numpy(),
        trainer.predict_proba(built, inputs)[rows.numpy()],
        atol=1e-5,
    )


def test_calibration_changes_how_sure_a_model_is_and_nothing_else(
    model: TrainableModel, tmp_path: Path
):
    built = deepcopy(trained(model)[0])
    probs = trainer.predict_proba(built, TEXTS)
    calibrated, temperature = calibrate(built, built.featurize(TEXTS), TRUTH)
    after = trainer.predict_proba(calibrated, TEXTS)
    assert abs(temperature - 1) > 0.01
    np.testing.assert_allclose(after, softmax(np.log(probs) / temperature), atol=1e-4)
    assert negative_log_likelihood(after, TRUTH) < negative_log_likelihood(probs, TRUTH)
    calibrated.save(tmp_path, LABELS)
    np.testing.assert_allclose(
        trainer.predict_proba(saved.load_classifier(tmp_path), TEXTS), after, atol=1e-6
    )


def test_training_never_ends_above_the_untrained_loss(model: TrainableModel):
    built, history = trained(model)
    loss = trainer.hard_label_loss(TRUTH)
    held = trainer.train_val_split(len(TEXTS), model.validation_fraction, 0)[1]
    measured = trainer.mean_loss(built, built.featurize(TEXTS), loss, held)
    assert measured == pytest.approx(min(history.val_loss), abs=1e-6)
    assert history.best_epoch == int(np.argmin(history.val_loss))


@pytest.mark.parametrize("count", [1, 5])
def test_fewer_rows_than_labels_or_only_one_label_train(model: TrainableModel, count: int):
    texts, one = TEXTS[:count], np.zeros(count, np.int64)
    built = make(model, texts)
    history = trainer.fit(built, texts, trainer.hard_label_loss(one), model, seed=0)
    assert bool(history.warnings) == (count < 4)
    probs = trainer.predict_proba(built, ["a text unlike any other", "", "!?"])
    assert np.isfinite(probs).all()


def test_no_rows_give_an_error_and_no_texts_no_predictions(model: TrainableModel):
    built = make(model, TEXTS)
    loss = trainer.hard_label_loss(np.empty(0, np.int64))
    with pytest.raises(ModelError, match="Expected rows=0 to be at least 1"):
        trainer.fit(built, [], loss, model, seed=0)
    assert trainer.predict_proba(built, []).shape == (0, len(LABELS))


def test_label_names_must_be_one_per_label(model: TrainableModel, tmp_path: Path):
    with pytest.raises(ModelError, match="hold 3 names"):
        make(model, TEXTS).save(tmp_path, ("only", "two"))
