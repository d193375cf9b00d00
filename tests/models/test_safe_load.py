"""Tests of rebuilding a student from its configuration and received weights."""

import shutil
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest

from clients import received_student
from fedkd._utils.files import write_json
from fedkd.data.types import to_inputs
from fedkd.errors import ReleaseError
from fedkd.models import saved_classifier
from fedkd.models.base import TrainableModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.safe_load import architecture_hash, load_untrusted_weights, pack_weights
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.models.tabular.mlp import MLP
from fedkd.models.training import trainer
from tests.errors import raises

from .conftest import LABELS, make, sentences


def assert_weights_round_trip(model: TrainableModel, texts: list[str], folder: Path) -> None:
    source = make(model, texts, seed=1)
    label = np.arange(len(texts)) % len(LABELS)
    trainer.fit(source, texts, trainer.hard_label_loss(label), model, seed=1)
    source.save(folder / "source", LABELS)
    data = pack_weights(folder / "source")
    model.build(3, seed=2, public_inputs=texts, fit_inputs=texts[:9]).save(
        folder / "rebuilt", LABELS
    )
    load_untrusted_weights(folder / "rebuilt", data, model.vocab_weight_names)
    rebuilt = saved_classifier.load_classifier(folder / "rebuilt")
    np.testing.assert_array_equal(
        trainer.predict_proba(rebuilt, texts), trainer.predict_proba(source, texts)
    )
    assert architecture_hash(folder / "rebuilt") == architecture_hash(folder / "source")


@pytest.mark.slow
def test_portable_student_is_rebuilt_from_config_and_weights(
    model: TrainableModel, tmp_path: Path
) -> None:
    assert_weights_round_trip(model, sentences(40)[0], tmp_path)


@pytest.mark.slow
def test_sentence_encoder_is_sent_with_its_head(tiny_bert: str, tmp_path: Path) -> None:
    folder = shutil.copytree(tiny_bert, tmp_path / "encoder")
    pooling = {"embedding_dimension": 32, "pooling_mode": "max"}  # which is saved in several files
    write_json(folder / "1_Pooling/config.json", pooling)
    assert_weights_round_trip(
        Transformer(name=str(folder), max_steps=2), sentences(40)[0], tmp_path
    )

    backbone_only = (tmp_path / "source/backbone" / WEIGHTS_FILE).read_bytes()
    with raises(ReleaseError, code="tensor_names"):
        load_untrusted_weights(tmp_path / "rebuilt", backbone_only, ())


def test_size_limit_grows_only_with_the_approved_checkpoint(
    tiny_bert: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(received_student, "MAX_STUDENT_BYTES", 100)
    size = Path(tiny_bert, WEIGHTS_FILE).stat().st_size

    def send_first_byte(model: TrainableModel, size: int) -> object:
        fields = {"sha256": "", "size": size, "start": 0, "block": bytes(1)}
        return received_student.receive_student(Mock(), fields, tmp_path, model, dict)

    assert send_first_byte(Transformer(name=tiny_bert), 2 * size) == {"bytes": 1}
    for model, too_large in ((Transformer(name=tiny_bert), 3 * size), (MLP(), 101)):
        with raises(ReleaseError, key="size"):
            send_first_byte(model, too_large)


def test_mlp_student_is_rebuilt_from_config_and_weights(tmp_path: Path) -> None:
    vectors = np.random.default_rng(0).normal(size=(40, 3))
    texts = to_inputs(vectors)
    assert_weights_round_trip(MLP(hidden_sizes=(4,), epochs=2), texts, tmp_path)
