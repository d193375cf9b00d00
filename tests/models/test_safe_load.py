"""A student that another machine has trained is the same one here, of every kind that travels."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from fedkd.errors import ScenarioError
from fedkd.models import classifier
from fedkd.models.base import TrainableModel
from fedkd.models.mlp.config import MLP
from fedkd.models.safe_load import architecture_hash, check_portable, load_untrusted_weights
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.training import trainer

from .conftest import LABELS, make, sentences


def check_same_answers(model: TrainableModel, texts: list[str], folder: Path) -> None:
    there = make(model, texts, seed=1)
    label = np.arange(len(texts)) % len(LABELS)
    trainer.fit(there, texts, trainer.hard_label_loss(label), model, seed=1)
    there.save(folder / "there", LABELS)
    data = (folder / "there" / WEIGHTS_FILE).read_bytes()
    make(model, texts[:9], seed=2).save(folder / "here", LABELS)
    load_untrusted_weights(folder / "here", data, model.vocab_weight_names)
    here = classifier.load_classifier(folder / "here")
    np.testing.assert_array_equal(
        trainer.predict_proba(here, texts), trainer.predict_proba(there, texts)
    )
    assert architecture_hash(folder / "here") == architecture_hash(folder / "there")


def test_weights_and_settings_make_up_a_student(model: TrainableModel, tmp_path: Path) -> None:
    if model.is_portable:
        check_same_answers(model, sentences(40)[0], tmp_path)
    else:
        with pytest.raises(ScenarioError, match="be a kind that clients can build"):
            check_portable(model)


def test_so_they_do_for_vectors(tmp_path: Path) -> None:
    vectors = np.random.default_rng(0).normal(size=(40, 3))
    texts = [" ".join(map(str, row)) for row in vectors.round(3)]
    check_same_answers(MLP(hidden_sizes=(4,), epochs=2), texts, tmp_path)
