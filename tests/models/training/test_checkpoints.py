"""Interrupted training resumes from its checkpoint with an identical result."""

import pytest
import torch

from fedkd.federation.privacy.accountant import PrivacyEvent
from fedkd.federation.privacy.dp_sgd_training import fit_dp_sgd
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.models.base import StepConfig
from fedkd.models.bow.model import BagOfWords
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import checkpoints
from fedkd.models.training.checkpoints import checkpointing, copy_weights
from fedkd.topics.model.training import train_network
from tests.end_to_end.small import run, same_result, small
from tests.models.conftest import make
from tests.models.training.interruptions import LABEL, TEXTS, Killed, classifier, count_epochs
from tests.topics.synthetic import make_documents, make_settings

TINY = {"num_layers": 1, "hidden_size": 8, "vocab_size": 300, "max_length": 16}


class WarmedUp(Transformer):
    @property
    def step_config(self) -> StepConfig:
        return StepConfig(warmup_ratio=0.2)


def topic_model():
    return train_network(make_settings(epochs=4), make_documents(), 0, "topics").state_dict()


def dp_sgd(noise=1.0):
    built, event = make(BagOfWords(), TEXTS), PrivacyEvent("gaussian", noise, 4)
    options = {"max_grad_norm": 1, "learning_rate": 1, "key": NoiseKey(0, "client")}
    inputs = built.featurize(TEXTS)
    fit_dp_sgd(built.as_dense(), inputs, LABEL, inputs, event=event, **options)
    return built.module.state_dict()


LOOPS = {
    "bow": lambda: classifier(BagOfWords(epochs=4, batch_size=16, hidden_size=4)),
    "max_steps": lambda: classifier(BagOfWords(max_steps=11, batch_size=16)),
    "transformer": lambda: classifier(WarmedUp(**TINY, epochs=4)),
    "lora": lambda: classifier(Transformer(**TINY, epochs=4, lora_rank=2, dtype="float16")),
    "topics": topic_model,
    "dp-sgd": dp_sgd,
}


def interrupt(train, folder):
    with pytest.raises(Killed), count_epochs(2), checkpointing(folder, lambda: "data"):
        train()
    (file,) = folder.rglob("*.pt")
    return file


@pytest.mark.slow
@pytest.mark.parametrize("name", LOOPS)
def test_resumed_training_skips_finished_epochs_and_is_identical(name, tmp_path):
    file = interrupt(LOOPS[name], tmp_path)
    assert file.stat().st_mode & 0o077 == 0
    with count_epochs() as epochs, checkpointing(tmp_path, lambda: "data"):
        resumed = LOOPS[name]()
    assert len(epochs) == 2 and not file.exists()
    torch.testing.assert_close(resumed, LOOPS[name](), rtol=0, atol=0)


@pytest.mark.parametrize("change", ["truncated", "bit flip", "other data", "other noise"])
def test_corrupt_or_outdated_checkpoint_is_ignored(change, tmp_path):
    file = interrupt(dp_sgd, tmp_path)
    data = bytearray(file.read_bytes())
    data[len(data) // 2] ^= change == "bit flip"
    file.write_bytes(data[:100] if change == "truncated" else data)
    key = change if change == "other data" else "data"
    with count_epochs() as epochs, checkpointing(tmp_path, lambda: key):
        dp_sgd(2.0 if change == "other noise" else 1.0)
    assert len(epochs) == 4


def test_fast_training_writes_no_checkpoint(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "monotonic", lambda: 0.0)
    with checkpointing(tmp_path, lambda: "data"):
        LOOPS["bow"]()
        assert not list(tmp_path.iterdir())


def test_weight_copies_omit_the_frozen_base_of_lora():
    module = make(Transformer(**TINY, lora_rank=2), TEXTS).module
    assert set(copy_weights(module)) == {n for n, p in module.named_parameters() if p.requires_grad}


@pytest.mark.slow
def test_run_killed_in_a_teacher_and_a_student_repeats_no_epoch(tmp_path):
    with count_epochs() as total:
        whole = run(small(tmp_path / "whole"))
    scenario = small(tmp_path / "killed")
    for count in (2, len(total) - 4):
        with pytest.raises(Killed), count_epochs(count):
            run(scenario)
    with count_epochs() as epochs:
        assert same_result(run(scenario), whole)
    assert len(epochs) == 2 and not list(tmp_path.rglob("*.pt"))
