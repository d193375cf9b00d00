"""Downloads from the Hub, revisions, outages, and saved models whose checkpoint's owner pushes."""

import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import fedkd
from fedkd._utils.files import read_json, write_json, write_text
from fedkd.data.types.spec import InputSpec
from fedkd.errors import ModelError
from fedkd.models.hf.checkpoint import checkpoint_fingerprint
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.hub import is_available_offline, locate, resolve_model_dir
from fedkd.models.hf.transformer import Transformer
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.vision.backbone import BackboneModel
from fedkd.topics.topic_model import TopicModel
from tests.errors import raises
from tests.fake_hub import connect, restart, serve_hub
from tests.tiny_bert import write_tiny_bert

from .conftest import LABELS, make, sentences
from .tiny_backbone import PIXELS, save_checkpoint

NAME = "owner/model"
TEXTS, _ = sentences(6)
OFFLINE = "huggingface_hub.constants.HF_HUB_OFFLINE"


@pytest.fixture
def hub(tiny_bert, tmp_path, monkeypatch):
    with serve_hub(NAME, tiny_bert) as served:
        connect(monkeypatch, served.address, tmp_path / "cache")
        yield served
    restart()


@pytest.fixture(scope="module")
def other_bert(tmp_path_factory):
    return write_tiny_bert(tmp_path_factory.mktemp("other"), sentences(60)[0], 0.5)


def save_model(kind, folder, name=NAME):
    """Save a model that only names its checkpoint, and return a function that predicts with it."""
    if kind == "topics":
        centers = np.random.default_rng(0).normal(size=(2, 32))
        TopicModel(("a", "b"), np.ones(2), np.eye(2), centers, name).save(folder)
    else:
        model = make((BackboneModel if kind == "backbone" else EncoderModel)(name=name), TEXTS)
        torch.nn.init.normal_(model.module.out.weight, std=0.1)
        model.save(folder, LABELS)
        InputSpec("image" if kind == "backbone" else "text").save(folder)

    def predict():
        restart()
        return fedkd.load_student(folder).predict_proba(PIXELS if kind == "backbone" else TEXTS)

    return predict


def test_download_fetches_only_required_files_and_caches_them(
    hub, tiny_bert, tmp_path, monkeypatch, capfd
):
    monkeypatch.setattr("fedkd.models.hf.download.LARGE_DOWNLOAD_BYTES", 1000)
    folder = shutil.copytree(tiny_bert, tmp_path / "model")
    write_json(folder / "1_Pooling" / "config.json", {"pooling_mode": "cls"})
    needed = [file.relative_to(folder).as_posix() for file in folder.rglob("*.*")]
    for other in ("pytorch_model.bin", "onnx/model.onnx", "onnx/config.json", "README.md"):
        write_text(folder / other, "not needed")
    hub.push(folder)
    first = resolve_model_dir(NAME)
    assert sorted(hub.sent) == sorted(needed)
    assert NAME in capfd.readouterr().err
    assert checkpoint_fingerprint(NAME) == checkpoint_fingerprint(folder)
    restart()
    assert resolve_model_dir(NAME) == first
    assert len(hub.sent) == len(needed)
    assert not capfd.readouterr().err


def test_checkpoint_without_modules_downloads_silently(hub, monkeypatch):
    messages = []
    monkeypatch.setattr("huggingface_hub._snapshot_download.logger.warning", messages.append)
    locate(NAME)
    assert not messages


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["encoder", "topics", "backbone"])
def test_saved_model_keeps_its_commit_after_a_push(kind, hub, other_bert, tmp_path, monkeypatch):
    if kind == "backbone":
        save_checkpoint(tmp_path / "old")
        save_checkpoint(tmp_path / "new", seed=1)
        hub.push(tmp_path / "old")
    predict = save_model(kind, tmp_path / "student")
    expected = predict()
    assert f"{NAME}@{hub.refs['main']}" in (tmp_path / "student/fedkd.json").read_text()
    commit = hub.push(tmp_path / "new" if kind == "backbone" else other_bert)
    restart()
    assert locate(NAME).name == commit  # Another run moves the cache's branch.
    hub.requests.clear()
    assert np.array_equal(predict(), expected)
    assert not hub.requests

    shutil.rmtree(tmp_path / "cache")
    assert np.array_equal(predict(), expected)
    shutil.rmtree(tmp_path / "cache")
    monkeypatch.setattr(OFFLINE, True)
    with raises(ModelError, code="hub_unreachable", mentions="--revision"):
        predict()


@pytest.mark.slow
def test_saved_model_accepts_another_commit_with_the_same_files(
    hub, tiny_bert, tmp_path, monkeypatch
):
    predict = save_model("encoder", tmp_path / "student")
    expected = predict()
    shutil.rmtree(tmp_path / "cache")
    folder = shutil.copytree(tiny_bert, tmp_path / "edited")
    write_text(folder / "README.md", "A new model card")
    hub.push(folder)
    restart()
    locate(NAME)
    monkeypatch.setattr(OFFLINE, True)
    assert np.array_equal(predict(), expected)


@pytest.mark.slow
def test_saved_model_completes_its_snapshot_but_refuses_other_weights(hub, other_bert, tmp_path):
    predict = save_model("encoder", tmp_path / "student")
    expected = predict()
    snapshot = locate(NAME)
    (snapshot / "tokenizer_config.json").unlink()
    assert np.array_equal(predict(), expected)
    shutil.copyfile(Path(other_bert, "model.safetensors"), snapshot / "model.safetensors")
    with raises(ModelError, key="encoder", mentions="--force-download"):
        predict()


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["outage", "proxy", "firewall", "no connection"])
def test_failure_falls_back_to_the_cache(failure, hub, other_bert, tmp_path, monkeypatch):
    cached = locate(NAME)
    hub.push(other_bert)
    hub.status = 503 if failure == "outage" else None
    hub.blocks_weights = failure == "firewall"
    if failure == "proxy":
        for key, value in {"https_proxy": hub.address, "no_proxy": "", "NO_PROXY": ""}.items():
            monkeypatch.setenv(key, value)
    if failure in ("proxy", "no connection"):  # The second is a failed TLS handshake.
        connect(monkeypatch, hub.address.replace("http:", "https:"), tmp_path / "cache")
    restart()
    assert locate(NAME) == cached
    assert ("CONNECT" in hub.requests) == (failure == "proxy")
    with monkeypatch.context() as patch:
        patch.setattr(OFFLINE, True)
        restart()
        assert locate(NAME) == cached

    shutil.rmtree(tmp_path / "cache")
    waits = []
    clock = SimpleNamespace(**vars(time) | {"sleep": waits.append})
    monkeypatch.setattr("huggingface_hub.utils._http.time", clock)
    restart()
    with raises(ModelError, code="hub_unreachable", value=NAME):
        locate(NAME)
    assert not waits  # The Hub client's retries would keep the user waiting.


@pytest.mark.parametrize("ref", ["v1.0", "refs/pr/2", None])
def test_name_selects_a_branch_tag_or_commit(ref, hub, other_bert, monkeypatch):
    commit = hub.push(other_bert, ref or "other")
    name = f"{NAME}@{ref or commit}"
    assert not is_available_offline(name)
    assert checkpoint_fingerprint(name) == checkpoint_fingerprint(other_bert)
    assert is_available_offline(name) and not is_available_offline(NAME)
    restart()
    hub.requests.clear()
    if ref:
        monkeypatch.setattr(OFFLINE, True)
    assert locate(name).name == commit
    assert not hub.requests


@pytest.mark.slow
def test_every_kind_of_model_takes_a_revision(hub, other_bert, tmp_path):
    hub.push(other_bert, "encoder")
    make(Transformer(name=other_bert), TEXTS).save(tmp_path / "classifier", LABELS)
    (tmp_path / "classifier/fedkd.json").unlink()
    hub.push(tmp_path / "classifier", "teacher")
    save_checkpoint(tmp_path / "resnet")
    hub.push(tmp_path / "resnet", "backbone")
    del hub.refs["main"]
    for kind in ("encoder", "topics", "backbone"):
        ref = "backbone" if kind == "backbone" else "encoder"
        save_model(kind, tmp_path / kind, f"{NAME}@{ref}")()
        assert f"{NAME}@{hub.refs[ref]}" in str(read_json(tmp_path / kind / "fedkd.json"))
    assert fedkd.load_student(tmp_path / "topics").encoder == NAME
    tuned = make(Transformer(name=f"{NAME}@encoder", lora_rank=2), TEXTS)
    assert tuned.fingerprint == checkpoint_fingerprint(other_bert)
    assert FrozenTeacher(name=f"{NAME}@teacher").predict_raw(TEXTS)[0] == LABELS


@pytest.mark.parametrize(
    ("name", "code"),
    [
        (f"{NAME}@v9", "unknown_revision"),
        (f"{NAME}@{'0' * 40}", "unknown_revision"),
        (f"{NAME}@", "unknown_revision"),
        (f"{NAME}@main/../../x", "unknown_revision"),
        ("owner/else", "model_not_found"),
        ("no owner", "model_not_found"),
        ("./not/here@main", "missing_directory"),
    ],
)
def test_unknown_name_or_revision_is_named(name, code, hub):
    locate(NAME)
    with raises(ModelError, code=code, value=name):
        resolve_model_dir(name)


def test_name_without_an_owner_gets_an_example(hub):
    with raises(ModelError, code="model_not_found", mentions="sentence-transformers/"):
        resolve_model_dir("all-MiniLM-L6-v2")


def test_directory_may_have_an_at_sign(tiny_bert, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    shutil.copytree(tiny_bert, "bert@2")
    assert locate("bert@2") == Path("bert@2")
