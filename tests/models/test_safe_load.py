"""Tests of rebuilding a student from its configuration and received weights."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from fedkd.app.scenario.compatibility import check_conflicts
from fedkd.data.types import to_inputs
from fedkd.errors import ScenarioError
from fedkd.models import classifier
from fedkd.models.base import TrainableModel
from fedkd.models.safe_load import architecture_hash, load_untrusted_weights
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training import trainer
from tests.errors import raises
from tests.system.small import small

from .conftest import LABELS, make, sentences


def assert_weights_round_trip(model: TrainableModel, texts: list[str], folder: Path) -> None:
    source = make(model, texts, seed=1)
    label = np.arange(len(texts)) % len(LABELS)
    trainer.fit(source, texts, trainer.hard_label_loss(label), model, seed=1)
    source.save(folder / "source", LABELS)
    data = (folder / "source" / WEIGHTS_FILE).read_bytes()
    model.build(3, seed=2, public_inputs=texts, fit_inputs=texts[:9]).save(
        folder / "rebuilt", LABELS
    )
    load_untrusted_weights(folder / "rebuilt", data, model.vocab_weight_names)
    rebuilt = classifier.load_classifier(folder / "rebuilt")
    np.testing.assert_array_equal(
        trainer.predict_proba(rebuilt, texts), trainer.predict_proba(source, texts)
    )
    assert architecture_hash(folder / "rebuilt") == architecture_hash(folder / "source")


def test_portable_student_is_rebuilt_from_config_and_weights(
    model: TrainableModel, tmp_path: Path
) -> None:
    if model.is_portable:
        assert_weights_round_trip(model, sentences(40)[0], tmp_path)
    else:
        clients = {"count": 2, "evaluate_student": True}
        with raises(ScenarioError, key="student.model", value=model.model):
            check_conflicts(small(tmp_path, student={"model": model.model}, clients=clients))


def test_mlp_student_is_rebuilt_from_config_and_weights(tmp_path: Path) -> None:
    vectors = np.random.default_rng(0).normal(size=(40, 3))
    texts = to_inputs(vectors)
    assert_weights_round_trip(MLP(hidden_sizes=(4,), epochs=2), texts, tmp_path)
