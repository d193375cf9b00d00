"""Compatibility tests for models saved by sentence-transformers."""

from pathlib import Path

import numpy as np
import pytest
import torch
from sentence_transformers import SentenceTransformer
from sentence_transformers.sentence_transformer import modules as st
from torch import nn

from fedkd._utils.files import read_json, write_json
from fedkd.errors import ModelError
from fedkd.models.hf.encoder import EncoderModel
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.onnx_export import TOLERANCE, export_onnx
from tests.errors import raises

from .conftest import LABELS, make, sentences

TEXTS = [*sentences(20)[0], "box " * 70]
ALL_MODES = ("cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean", "lasttoken")


def save(folder: Path, tiny_bert: str, *modules: nn.Module) -> str:
    """Save a sentence-transformers model and return its directory."""
    backbone = st.Transformer(tiny_bert, max_seq_length=32)
    with torch.random.fork_rng():
        torch.manual_seed(0)
        for module in modules:
            for weight in module.parameters():
                nn.init.normal_(weight, 0.1)
    SentenceTransformer(modules=[backbone, *modules], device="cpu").save(str(folder))
    return str(folder)


def normalize(vectors: np.ndarray) -> np.ndarray:
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


@pytest.mark.parametrize("case", [*ALL_MODES, "all modes", "dense", "normalize first"])
@pytest.mark.slow
def test_normalized_embeddings_match_sentence_transformers(
    case: str, tiny_bert: str, tmp_path: Path
) -> None:
    mode = ALL_MODES if case == "all modes" else case if case in ALL_MODES else "mean"
    extra_layers = {
        "dense": lambda: [
            st.Dense(32, 20, activation_function=nn.GELU()),
            st.LayerNorm(20),
            st.Dropout(0.5),
            st.Dense(20, 24, bias=False),
            st.Normalize(),
        ],
        # Normalizing first changes the output direction of a layer with a bias.
        "normalize first": lambda: [st.Normalize(), st.Dense(32, 8, activation_function=None)],
    }.get(case, list)()
    folder = save(tmp_path / "model", tiny_bert, st.Pooling(32, mode), *extra_layers)
    encoder = load_sentence_encoder(folder, 32)
    expected = SentenceTransformer(folder, device="cpu").encode(TEXTS)
    vectors = encoder.encode(TEXTS)
    assert vectors.shape == expected.shape == (len(TEXTS), encoder.embedding_dim)
    np.testing.assert_allclose(normalize(vectors), normalize(expected), atol=1e-5)
    np.testing.assert_allclose(encoder.encode(TEXTS, tmp_path / "cache"), vectors, atol=1e-5)


@pytest.mark.slow
def test_onnx_export_includes_pooling_and_dense_layers(tiny_bert: str, tmp_path: Path) -> None:
    layers = st.Pooling(32, ("cls", "mean")), st.Dense(64, 8)
    folder = save(tmp_path / "model", tiny_bert, *layers)
    student = make(EncoderModel(name=folder, hidden_size=4), TEXTS)
    student.save(tmp_path / "student", LABELS)
    export = export_onnx(tmp_path / "student", tmp_path / "export" / "model.onnx")
    assert export.max_abs_error <= TOLERANCE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "value"),
    [
        ("modules.json", "untrusted.Module"),
        ("1_Pooling/config.json", {"pooling_mode": "median"}),
        ("1_Pooling/config.json", None),
        ("2_Dense/config.json", {"module_input_name": "missing"}),
        ("2_Dense/model.safetensors", None),
    ],
)
def test_encoder_file_check_rejects_broken_sentence_transformers_modules(
    file: str, value: object, tiny_bert: str, tmp_path: Path
) -> None:
    folder = Path(save(tmp_path / "model", tiny_bert, st.Pooling(32, "mean"), st.Dense(32, 8)))
    path = folder / file
    if isinstance(value, str):
        modules = read_json(path)
        modules[-1]["type"] = value
        write_json(path, modules)
    elif value is None:
        path.unlink()
    else:
        write_json(path, read_json(path) | value)
    with raises(ModelError, key="model.name", value=str(folder)):
        EncoderModel(name=str(folder)).check_files()


def test_code_in_model_directory_is_not_executed(tiny_bert: str, tmp_path: Path) -> None:
    folder = Path(save(tmp_path / "model", tiny_bert, st.Pooling(32, "mean")))
    marker = tmp_path / "executed"
    (folder / "custom.py").write_text(f"open({str(marker)!r}, 'w').close()")
    first, last = read_json(folder / "modules.json")
    write_json(folder / "modules.json", [first, last | {"type": "custom.Module"}])
    with raises(ModelError, key="model.name", value=str(folder)):
        load_sentence_encoder(str(folder), 32)
    assert not marker.exists()
