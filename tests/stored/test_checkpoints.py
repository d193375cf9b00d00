"""Stored models find their pretrained model after library upgrades and its owner's pushes."""

import hashlib
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

import fedkd
from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError
from fedkd.models.hf.encoder import find_encoder
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.hf.transformer import Transformer
from fedkd.models.saved_classifier import load_for_training
from fedkd.models.serialization import read_weights, write_weights
from tests.errors import raises
from tests.fake_hub import connect, restart, serve_hub
from tests.models.upgrades import forget_encoders, upgrade_transformers
from tests.stored import archives

RELEASE = "0.12.0"
MODELS = ["encoder-pairs", "words-with-encoder", "topics-encoder", "topic-network-encoder"]
MODELS += ["backbone"]


@pytest.fixture
def root(unpacked):
    return unpacked(RELEASE, "students")


@pytest.fixture
def cache(root, tmp_path, monkeypatch):
    cache = shutil.copytree(root / "hub", tmp_path / "hub")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(cache))
    restart()
    yield cache
    restart()
    forget_encoders()


def snapshot(cache, name):
    kind = "backbone" if name == "backbone" else "encoder"
    return cache / f"models--stored--{kind}-{RELEASE}" / "snapshots" / ("a" * 40)


def change_weights(folder):
    write_weights(folder, {key: w + 1 for key, w in read_weights(folder).items()}, {"format": "pt"})


def check(root, name, folder=None):
    restart()
    expected = archives.expected(RELEASE, "students")["models"][f"students/{name}"]
    model = fedkd.load_student(folder or root / "students" / name)
    actual = model.predict_proba(archives.read_inputs(root, expected["inputs"]))
    np.testing.assert_allclose(actual, expected["probabilities"], atol=1e-4)
    return model


@pytest.mark.parametrize("name", MODELS)
def test_model_predicts_after_an_upgrade_and_refuses_other_weights(name, root, cache, monkeypatch):
    upgrade_transformers(monkeypatch)
    check(root, name)
    change_weights(snapshot(cache, name))
    with raises(ModelError, key="backbone" if name == "backbone" else "encoder"):
        check(root, name)


@pytest.mark.parametrize("name", MODELS)
def test_model_finds_its_snapshot_after_a_push(name, root, cache, tmp_path, monkeypatch):
    old = snapshot(cache, name)
    new = shutil.copytree(old, old.with_name("0" * 40))
    change_weights(new)
    (old.with_name("1" * 40)).mkdir()  # an interrupted download
    (old.parents[1] / "refs/main").write_text("1" * 40)
    check(root, name)
    repo_id = old.parents[1].name.removeprefix("models--").replace("--", "/")
    with serve_hub(repo_id, new) as hub:
        connect(monkeypatch, hub.address, cache)
        check(root, name).save(tmp_path / "again")
        assert not hub.requests
    saved = "".join(file.read_text() for file in (tmp_path / "again").rglob("fedkd.json"))
    assert f"{repo_id}@{old.name}" in saved
    assert "encoder_fingerprint" not in saved and "0.12:" not in saved
    check(root, name, tmp_path / "again")


def test_topic_model_is_saved_again_without_its_encoder(root, cache, tmp_path):
    hidden = cache.rename(tmp_path / "hidden")
    fedkd.load_student(root / "students/topics-encoder").save(tmp_path / "again")
    hidden.rename(cache)
    check(root, "topics-encoder", tmp_path / "again")


def test_old_adapters_only_fit_their_base(root, cache, tmp_path, monkeypatch):
    name = str(snapshot(cache, "encoder"))
    settings = Transformer(name=name, lora_rank=2)
    built = settings.build(2, seed=0, public_inputs=[], fit_inputs=[])
    settings.save_trained(built, tmp_path / "teacher", "ab")
    metadata = read_json(tmp_path / "teacher/fedkd.json")
    del metadata["fingerprint"]
    frozen = built.module.get_base_model().bert.named_parameters()
    weights = (w.numpy().tobytes() for key, w in frozen if not ("lora" in key or "pooler" in key))
    metadata["base_fingerprint"] = hashlib.sha256(b"".join(weights)).hexdigest()
    write_json(tmp_path / "teacher/fedkd.json", metadata)
    upgrade_transformers(monkeypatch)
    assert load_for_training(tmp_path / "teacher", settings).lora_rank == 2
    change_weights(Path(name))
    with raises(ModelError, code="adapter_mismatch"):
        load_for_training(tmp_path / "teacher", settings)


@pytest.mark.parametrize("version", ["5.23.0", "5.27.1"])
def test_old_fingerprint_of_a_checkpoint_without_the_defaults(version, cache, monkeypatch):
    """Most checkpoints are older than the library, which then filled in many defaults."""
    folder = snapshot(cache, "encoder")
    config = read_json(folder / "config.json")
    for key in ("add_cross_attention", "classifier_dropout", "dtype", "is_decoder", "use_cache"):
        del config[key]
    write_json(folder / "config.json", config)
    monkeypatch.setattr("transformers.configuration_utils.__version__", version)
    encoder = load_sentence_encoder(str(folder))
    network = encoder.network
    settings = [(type(module).__name__, module.get_config_dict()) for module in network]
    view = settings, ("", 64, None, "right"), network[0].config.to_json_string()
    hasher = hashlib.sha256((repr(view) + encoder.tokenizer.backend_tokenizer.to_str()).encode())
    for name, tensor in sorted(torch.nn.Sequential(*network).state_dict().items()):
        hasher.update(name.encode() + tensor.numpy().tobytes())

    upgrade_transformers(monkeypatch)
    to_dict = type(network[0].config).to_dict
    changed = {"classifier_dropout": 0.3}
    monkeypatch.setattr(type(network[0].config), "to_dict", lambda self: to_dict(self) | changed)
    assert find_encoder(str(folder), f"0.12:{hasher.hexdigest()}") == str(folder)
