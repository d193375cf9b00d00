"""Unlisted module types, options and files are refused before a library reads them."""

import os
import shutil
from pathlib import Path

import pytest
import torch
from torch.torch_version import TorchVersion

import fedkd
from fedkd._utils.files import read_json_or_none, write_json
from fedkd.errors import ModelError
from fedkd.models.hf import allow_list
from fedkd.models.hf.allow_list import check_model_dir
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.loading import load_config, load_model
from fedkd.models.hf.transformer import Transformer
from fedkd.models.teachers.frozen import FrozenTeacher
from fedkd.models.vision.backbone import BackboneModel
from fedkd.topics.encoder import embed_texts
from tests.errors import raises

from .conftest import LABELS, make

TEXTS = ["a good film", "a bad film"]
STOCK = "sentence_transformers.models"
SETTINGS = "deep/inside/sentence_bert_config.json"
KERNEL = {"attn_implementation": "someone/kernel"}
ROUTES = {
    "encoder": lambda name: EncoderModel(name=name).check_files(),
    "transformer": lambda name: make(Transformer(name=name), TEXTS),
    "teacher": lambda name: FrozenTeacher(name=name).predict_raw(TEXTS),
    "backbone": lambda name: BackboneModel(name=name).check_files(),
    "topics": lambda name: embed_texts(name, TEXTS),
}


def edit(file, values):
    write_json(file, (read_json_or_none(file) or {}) | values)


@pytest.mark.parametrize(
    "change",
    [
        {"type": f"{STOCK}.Router"},
        {"type": f"{STOCK}.WordEmbeddings"},
        {"type": "custom.Transformer"},
        {"path": "a/../../b"},
        {"path": "/b"},
        {"kwargs": ["task"]},
    ],
    ids=str,
)
def test_unlisted_module_is_refused(tmp_path, change):
    write_json(tmp_path / "modules.json", [{"path": "", "type": f"{STOCK}.Transformer"} | change])
    with raises(ModelError, code="unlisted_option", value="model"):
        check_model_dir(tmp_path, "model", as_encoder=True)


@pytest.mark.parametrize(
    ("file", "values"),
    [
        (SETTINGS, {"model_args": {"unlisted": False}}),
        (SETTINGS, {"model_kwargs": {"unlisted": None}}),
        (SETTINGS, {"config_args": {"num_labels": 10**9}}),
        (SETTINGS, {"tokenizer_name_or_path": "other"}),
        (SETTINGS, {"modality_config": {"text": {"method": "other"}}}),
        ("deep/inside/sentence_xlnet_config.json", {"unlisted": 1}),
        ("deep/inside/config.json", {"text_config": KERNEL}),
        ("dense/config.json", {"activation_function": "torch.other.Class"}),
        ("dense/config.json", {"unlisted": 1}),
        ("config.json", {"_attn_implementation": {"": "someone/kernel"}}),
        ("config.json", {"attn_implementation": "flash_attention_2"}),
        ("config.json", {"quantization_config": {"quant_method": "mxfp4"}}),
        ("config.json", {"configuration_files": ["config.1.0.json"]}),
        ("config.json", {"architecture": "hf-hub:someone/model"}),
        ("config.json", {"model_args": {"checkpoint_path": "other"}}),
        ("config.json", {"attribute_map": {"alias": "other"}}),
        ("config.json", {"label2id": KERNEL}),
        ("config.json", {"future_option": __file__}),
        ("config.json", {"future_options": [{"loader": "json.loads"}]}),
        ("tokenizer_config.json", {"future_option": "torch.hub:load"}),
        ("preprocessor_config.json", {"future_option": __file__}),
        ("tokenizer.json", {"model": {"vocab": os.devnull}}),
        ("special_tokens_map.json", {"tokenizer_file": os.devnull}),
        ("tokenizer_config.json", {"merges": os.devnull}),
        ("tokenizer_config.json", {"init_inputs": ["other"]}),
        ("tokenizer_config.json", {"tokenizer_class": "AutoModel"}),
        ("part_tokenizer/tokenizer_config.json", {"auto_map": {"AutoTokenizer": ["a.B"]}}),
        ("model.safetensors.index.json", {"weight_map": {"bias": "other.txt"}}),
        ("adapter_config.json", {"peft_type": "XLORA"}),
        ("adapter_config.json", {"megatron_core": "other"}),
    ],
    ids=str,
)
def test_unlisted_option_is_refused_at_any_depth(tmp_path, file, values):
    paths = {"Transformer": "deep/inside", "Dense": "dense"}
    modules = [{"path": path, "type": f"{STOCK}.{kind}"} for kind, path in paths.items()]
    write_json(tmp_path / "modules.json", modules)
    check_model_dir(tmp_path, "model", as_encoder=True)
    edit(tmp_path / file, values)
    with raises(ModelError, code="unlisted_option"):
        check_model_dir(tmp_path, "model", as_encoder=True)


def test_layers_are_not_replaced_with_hub_kernels(tiny_bert):
    folder = Path(tiny_bert)
    model = load_model("AutoModel", folder, tiny_bert, load_config(folder, tiny_bert))
    assert not model.use_kernels


def test_argument_of_a_later_loader_is_refused(tmp_path, monkeypatch):
    edit(tmp_path / "config.json", {"run_scripts": True})
    check_model_dir(tmp_path, "model")
    loader = classmethod(lambda cls, name, *, run_scripts=False, **options: None)
    monkeypatch.setattr("transformers.PreTrainedConfig.from_pretrained", loader)
    monkeypatch.setattr(allow_list, "_unknown_arguments", allow_list._unknown_arguments.__wrapped__)
    with raises(ModelError, code="unlisted_option"):
        check_model_dir(tmp_path, "model")


def test_unlisted_data_are_accepted(tmp_path):
    names = {"_name_or_path": __file__, "id2label": {"0": "os.path", "1": __file__}}
    data = {"base": "owner/model", "url": "https://example.org/a", "prefix": "a/b: ", "rate": 0.1}
    edit(tmp_path / "config.json", names | data | {"layer": "head.fc", "version": "4.1.0"})
    check_model_dir(tmp_path, "model")


def test_directory_that_cannot_be_listed_is_refused(tmp_path, monkeypatch):
    def deny(path):
        raise PermissionError

    with monkeypatch.context() as patch, raises(ModelError, code="unreadable_file"):
        patch.setattr(os, "listdir", deny)  # Permissions would not stop root.
        patch.setattr(os, "scandir", deny)
        check_model_dir(tmp_path, "model")


def test_tokenizer_paths_that_are_never_read_are_accepted(tmp_path):
    paths = {"name_or_path": str(tmp_path), "tokenizer_file": __file__, "vocab_file": "/stale/file"}
    edit(tmp_path / "tokenizer_config.json", paths | {"init_inputs": []})
    edit(tmp_path / "tokenizer.json", {"model": {"vocab": {"init_inputs": 1}}})
    check_model_dir(tmp_path, "model")


def test_base_model_of_an_adapter_is_checked(tmp_path):
    edit(tmp_path / "adapter/adapter_config.json", {"base_model_name_or_path": "./base"})
    edit(tmp_path / "base/config.json", KERNEL)
    with raises(ModelError, code="unlisted_option"):
        check_model_dir(tmp_path / "adapter", "model")


def test_class_names_and_unused_files_of_a_checkpoint_are_accepted(tmp_path):
    edit(tmp_path / "config.json", {"label2id": {"quant_method": 0}})
    (tmp_path / "train_script.py").touch()
    (tmp_path / "training_args.bin").touch()
    check_model_dir(tmp_path, "model", as_encoder=True)


@pytest.mark.parametrize("route", ROUTES)
def test_every_kind_of_model_is_checked(tmp_path, tiny_bert, route):
    folder = shutil.copytree(tiny_bert, tmp_path / "model")
    edit(folder / "config.json", KERNEL)
    with raises(ModelError, code="unlisted_option"):
        ROUTES[route](str(folder))


@pytest.mark.parametrize("file", ["pytorch_model.bin", "1_Pooling/custom.py"])
@pytest.mark.parametrize(("kind", "part"), [(EncoderModel, "encoder"), (Transformer, "")])
def test_student_with_a_pickle_or_code_is_refused(tmp_path, tiny_bert, kind, part, file):
    make(kind(name=tiny_bert), TEXTS).save(tmp_path, LABELS)
    if part:
        shutil.copytree(tiny_bert, tmp_path / part)
    (tmp_path / part / "1_Pooling").mkdir(exist_ok=True)
    (tmp_path / part / file).touch()
    with raises(ModelError, code="unlisted_file"):
        fedkd.load_student(tmp_path)


@pytest.mark.parametrize(
    ("pickle", "safe"),
    [
        ("pytorch_model.bin", "model.safetensors"),
        ("pytorch_model.bin.index.json", "model.safetensors.index.json"),
        ("adapter_model.bin", "adapter_model.safetensors"),
        ("2_Dense/pytorch_model.bin", "2_Dense/model.safetensors"),
    ],
)
def test_vulnerable_pytorch_never_reads_pickled_weights(tmp_path, monkeypatch, pickle, safe):
    write_json(tmp_path / pickle, {})
    monkeypatch.setattr(torch, "__version__", TorchVersion("2.10.0+cpu"))
    check_model_dir(tmp_path, "model")
    monkeypatch.setattr(torch, "__version__", TorchVersion("2.9.1"))
    with raises(ModelError, code="unsafe_pickle"):
        check_model_dir(tmp_path, "model")
    write_json(tmp_path / safe, {})
    check_model_dir(tmp_path, "model")
