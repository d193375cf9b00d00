"""A checkpoint is identified by the files that determine its outputs, with any library."""

import shutil
from pathlib import Path

import pytest
from transformers import AutoModel

import fedkd
from fedkd._utils.files import read_json, write_json, write_text
from fedkd.models.hf.checkpoint import checkpoint_fingerprint
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.transformer import Transformer
from fedkd.models.safe_load import architecture_hash
from fedkd.models.saved_classifier import load_classifier, load_for_training
from fedkd.models.standalone import make_standalone
from tests.tiny_bert import write_tiny_bert

from .conftest import LABELS, make, sentences
from .upgrades import upgrade_transformers

TEXTS, _ = sentences(6)
STUDENTS = {
    "encoder": EncoderModel,
    "transformer": Transformer,
    "lora": lambda name: Transformer(name=name, lora_rank=2),
}


@pytest.fixture
def folder(tiny_bert, tmp_path):
    return shutil.copytree(tiny_bert, tmp_path / "bert")


@pytest.mark.parametrize(
    ("file", "counts"),
    [
        *((file, True) for file in ("config.json", "tokenizer.json", "tokenizer_config.json")),
        *((file, True) for file in ("model.safetensors", "vocab.txt", "spiece.model")),
        *((file, True) for file in ("1_Pooling/config.json", "0_BERT/pytorch_model.bin")),
        ("config_sentence_transformers.json", True),
        *(
            (file, False)
            for file in (
                "README.md",
                "3_Dense/config.json",
                "pytorch_model.bin",
                "data_config.json",
            )
        ),
        *((file, False) for file in ("onnx/config.json", "other.safetensors", "._vocab.txt")),
    ],
)
def test_fingerprint_covers_exactly_the_files_that_loaders_read(file, counts, folder, tiny_bert):
    write_text(folder / file, "{}")
    assert (checkpoint_fingerprint(folder) != checkpoint_fingerprint(tiny_bert)) == counts
    has_changed = len({checkpoint_fingerprint(x, weights=False) for x in (folder, tiny_bert)}) > 1
    assert has_changed == (counts and not file.endswith((".safetensors", ".bin")))


def test_fingerprint_covers_shards_listed_modules_and_an_adapters_base(folder, tmp_path):
    AutoModel.from_pretrained(folder).save_pretrained(tmp_path / "base", max_shard_size="20KB")
    write_json(tmp_path / "base/modules.json", [{"path": "deep/inside"}, {"path": "/"}, 1])
    write_json(tmp_path / "adapter/adapter_config.json", {"base_model_name_or_path": "./base"})
    shard = max((tmp_path / "base").glob("model-*.safetensors"))
    seen = {checkpoint_fingerprint(tmp_path / "adapter")}
    for file in (shard, "base/deep/inside/config.json", "adapter/adapter_model.safetensors"):
        write_text(tmp_path / file, "{}")
        seen.add(checkpoint_fingerprint(tmp_path / "adapter"))
    assert len(seen) == 4


@pytest.mark.parametrize("kind", STUDENTS)
def test_architecture_is_the_same_with_another_release(kind, folder, tmp_path, monkeypatch):
    def build(name):
        make(settings, TEXTS).save(tmp_path / name, LABELS)
        return architecture_hash(tmp_path / name)

    settings = STUDENTS[kind](name=str(folder))
    expected = build("server")
    upgrade_transformers(monkeypatch)
    assert build("client") == expected
    load_for_training(tmp_path / "server", settings)
    if kind != "encoder":
        file = tmp_path / "client/tokenizer.json"
        write_json(file, read_json(file) | {"new_field": None})
        assert architecture_hash(tmp_path / "client") == expected
    write_json(folder / "config.json", read_json(folder / "config.json") | {"hidden_act": "relu"})
    assert build("other") != expected


@pytest.mark.slow
def test_student_that_is_saved_in_place_keeps_its_copy_of_the_encoder(folder, tmp_path):
    saved = tmp_path / "student"
    make(EncoderModel(name=str(folder)), TEXTS).save(saved, LABELS)
    make_standalone(saved)
    shutil.rmtree(folder)
    fingerprint = checkpoint_fingerprint(saved / "sentence_modules")
    student = fedkd.load_student(saved)
    student.model.module.out.bias.data[0] += 1
    for target in (saved, saved, tmp_path / "elsewhere"):
        student.save(target)
        assert checkpoint_fingerprint(target / "sentence_modules") == fingerprint
        assert (target / "modules.json").is_file()
        actual = fedkd.load_student(target).predict_proba(TEXTS)
        assert actual == pytest.approx(student.predict_proba(TEXTS))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["encoder", "transformer"])
@pytest.mark.parametrize("is_same", [True, False])
def test_continued_student_has_the_architecture_that_clients_build(kind, is_same, folder, tmp_path):
    settings = STUDENTS[kind](name=str(folder))
    make(settings, TEXTS).save(tmp_path / "client", LABELS)
    source = str(folder) if is_same else write_tiny_bert(tmp_path / "other", ["other words"], 0.5)
    saved = tmp_path / "saved"
    make(STUDENTS[kind](name=source), TEXTS).save(saved, LABELS)
    make_standalone(saved)
    metadata = read_json(saved / "fedkd.json")
    del metadata["fingerprint"]
    write_json(saved / "fedkd.json", metadata)
    load_classifier(saved)
    load_for_training(saved, settings).save(tmp_path / "server", LABELS)
    hashes = {architecture_hash(Path(tmp_path, name)) for name in ("client", "server")}
    assert (len(hashes) == 1) == is_same
