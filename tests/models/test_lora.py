"""A LoRA student travels as its adapters and head, and is rebuilt exactly from the checkpoint."""

import shutil
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import safetensors.torch
import torch

from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError, ReleaseError
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.transformer import Transformer
from fedkd.models.safe_load import (
    architecture_hash,
    check_architecture,
    load_untrusted_weights,
    merge_adapter,
    pack_weights,
)
from fedkd.models.saved_classifier import load_classifier, load_for_training, load_trained
from fedkd.models.serialization import read_weights, write_weights
from fedkd.models.training.trainer import predict_proba
from tests.cache.tiny import complete, tiny, write_data
from tests.errors import raises

from .checkpoints import TEXTS, write_base
from .conftest import LABELS


def save_trained(settings: Transformer, folder, seed: int):
    """Save a classifier whose new layers depend on the seed, and whose adapters are not zero."""
    student = settings.build(3, seed=seed, public_inputs=TEXTS, fit_inputs=TEXTS)
    with fork_rng(seed):
        for weight in student.module.parameters():
            if weight.requires_grad:
                weight.data = weight.float() + 0.3 * torch.randn_like(weight)  # as in training
    student.save(folder, LABELS)
    return student


def trainable(classifier) -> set[str]:
    return {name for name, weight in classifier.module.named_parameters() if weight.requires_grad}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "pooling", "dtype"),
    [
        ("bert", "mean", None),
        ("bert", "mean", "bfloat16"),
        ("bert", None, "bfloat16"),
        ("gpt2", None, "float16"),
        ("mpnet", "mean", None),
        *((family, None, None) for family in ("bert", "distilbert", "roberta", "gpt2", "t5")),
    ],
)
def test_receiver_rebuilds_the_senders_student_from_a_part_of_its_weights(
    family, pooling, dtype, tmp_path
):
    name = write_base(tmp_path / "base", family, pooling)
    settings = Transformer(name=name, lora_rank=1, dtype=dtype)
    sent = save_trained(settings, tmp_path / "server", seed=1)
    data = pack_weights(tmp_path / "server")
    assert not any("embed" in name for name in safetensors.torch.load(data))

    # The client has the checkpoint elsewhere, and draws other initial weights.
    own = Transformer(**dict(settings) | {"name": str(shutil.copytree(name, tmp_path / "copy"))})
    untrained = own.build(3, seed=2, public_inputs=TEXTS, fit_inputs=TEXTS)
    own.save_trained(untrained, client := tmp_path / "client", LABELS)
    assert [file.parent.name for file in client.rglob("*.safetensors")] == ["adapter"]
    check_architecture(client, architecture_hash(tmp_path / "server"))
    load_untrusted_weights(client, data, ())
    merge_adapter(client, own)

    received = load_for_training(client, own)
    assert trainable(received) == trainable(sent)
    np.testing.assert_array_equal(predict_proba(received, TEXTS), predict_proba(sent, TEXTS))
    merged = [
        predict_proba(load_classifier(tmp_path / side), TEXTS) for side in ("client", "server")
    ]
    np.testing.assert_array_equal(*merged)


def test_no_head_is_built_for_more_classes_than_the_adapter_file_can_fill(tmp_path):
    settings = Transformer(name=write_base(tmp_path / "base", "bert"), lora_rank=2)
    save_trained(settings, tmp_path / "server", seed=0)
    file = tmp_path / "server/fedkd.json"
    write_json(file, read_json(file) | {"labels": list(range(10_000))})
    with (
        mock.patch.object(Transformer, "build") as build,
        raises(ModelError, code="adapter_mismatch"),
    ):
        merge_adapter(tmp_path / "server", settings)
    build.assert_not_called()


@pytest.mark.slow
@pytest.mark.parametrize("difference", ["rank", "revision", "family", "no adapter"])
def test_adapter_for_another_model_is_refused(difference, tmp_path):
    settings = Transformer(name=write_base(tmp_path / "base", "bert"), lora_rank=2)
    save_trained(settings, tmp_path / "client", seed=0)
    name = write_base(tmp_path / "other", "roberta" if difference == "family" else "bert")
    if difference == "revision":
        weights = read_weights(tmp_path / "other")
        weights["embeddings.word_embeddings.weight"][5, 0] += 1e-3
        write_weights(tmp_path / "other", weights)
    rank = {"rank": 3, "no adapter": None}.get(difference, 2)
    save_trained(Transformer(name=name, lora_rank=rank), tmp_path / "server", seed=0)

    with raises(ReleaseError, key="structure"):
        check_architecture(tmp_path / "client", architecture_hash(tmp_path / "server"))
    with raises(ModelError, code="adapter_mismatch"):
        load_for_training(tmp_path / "server", settings)
    # The advice: train new adapters on the saved model.
    save_trained(Transformer(name=str(tmp_path / "server"), lora_rank=2), tmp_path / "new", seed=0)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "saved_as"),
    [
        ({"algorithm": {"name": "consensus", "rounds": 2}}, "teacher"),
        ({"algorithm.name": "one-shot", "server.pretrain_teachers": True}, "teacher"),
        (
            {
                "algorithm": {"name": "fd", "rounds": 2},
                "student": None,
                "method": None,
                "data.transfer": None,
            },
            "model",
        ),
    ],
    ids=["co-distillation", "pretraining", "steps"],
)
def test_reloaded_teacher_keeps_its_base_weights_frozen(changes, saved_as, tiny_bert, tmp_path):
    teacher = {"model": "transformer", "name": tiny_bert, "lora_rank": 2, "max_steps": 2}
    settings = {"teacher": teacher, "clients.count": 2, "run.baselines": False}
    if "server.pretrain_teachers" in changes:
        settings["server.source"] = write_data(tmp_path / "server.csv", seed=1, size=60)
    run = complete(tiny(tmp_path, {"teacher": None}, settings, changes, public=True))

    name = "embeddings.word_embeddings.weight"
    folders = list(run.clients.rglob(saved_as))
    assert folders
    for folder in folders:
        # Only the adapters and the head are stored, so no other weight may have trained.
        assert not any(name in key for key in read_weights(folder / "adapter"))
        embeddings = load_trained(folder, Transformer(**teacher)).module.get_input_embeddings()
        assert torch.equal(embeddings.weight, read_weights(Path(tiny_bert))[name])
