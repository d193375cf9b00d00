"""Folders of sentence-transformers give the vectors that sentence-transformers make of them."""

from __future__ import annotations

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
from fedkd.models.hf.static import StaticEmbeddingModel
from fedkd.onnx_export import TOLERANCE, export_onnx

from .conftest import LABELS, make, sentences

TEXTS = [*sentences(20)[0], "box " * 70]
ALL_MODES = ("cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean", "lasttoken")


def save(folder: Path, tiny_bert: str, *modules: nn.Module) -> str:
    """Write a sentence encoder by sentence-transformers; return its folder."""
    body = st.Transformer(tiny_bert, max_seq_length=32)
    with torch.random.fork_rng():
        torch.manual_seed(0)
        for module in modules:
            for weight in module.parameters():
                nn.init.normal_(weight, 0.1)
    SentenceTransformer(modules=[body, *modules], device="cpu").save(str(folder))
    return str(folder)


def unit(vectors: np.ndarray) -> np.ndarray:
    return vectors / np.linalg.norm(vectors, axis=1, keepdims=True)


@pytest.mark.parametrize("case", [*ALL_MODES, "all modes", "dense", "unit first"])
def test_vectors_point_where_those_of_sentence_transformers_do(
    case: str, tiny_bert: str, tmp_path: Path
) -> None:
    mode = ALL_MODES if case == "all modes" else case if case in ALL_MODES else "mean"
    further = {
        "dense": lambda: [
            st.Dense(32, 20, activation_function=nn.GELU()),
            st.LayerNorm(20),
            st.Dropout(0.5),
            st.Dense(20, 24, bias=False),
            st.Normalize(),
        ],
        # Lengths matter to a layer with a bias.
        "unit first": lambda: [st.Normalize(), st.Dense(32, 8, activation_function=None)],
    }.get(case, list)()
    folder = save(tmp_path / "own", tiny_bert, st.Pooling(32, mode), *further)
    own = load_sentence_encoder(folder, 32)
    theirs = SentenceTransformer(folder, device="cpu").encode(TEXTS)
    vectors = own.encode(TEXTS)
    assert vectors.shape == theirs.shape == (len(TEXTS), own.embedding_dim)
    np.testing.assert_allclose(unit(vectors), unit(theirs), atol=1e-5)
    np.testing.assert_allclose(own.encode(TEXTS, tmp_path / "cache"), vectors, atol=1e-5)


@pytest.mark.slow
def test_an_export_reads_texts_through_the_same_layers(tiny_bert: str, tmp_path: Path) -> None:
    layers = st.Pooling(32, ("cls", "mean")), st.Dense(64, 8)
    folder = save(tmp_path / "own", tiny_bert, *layers)
    student = make(EncoderModel(name=folder, hidden_size=4), TEXTS)
    student.save(tmp_path / "student", LABELS)
    export = export_onnx(tmp_path / "student", tmp_path / "export" / "model.onnx")
    assert export.max_abs_error <= TOLERANCE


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
def test_check_files_rejects_broken_modules(
    file: str, value: object, tiny_bert: str, tmp_path: Path
) -> None:
    folder = Path(save(tmp_path / "own", tiny_bert, st.Pooling(32, "mean"), st.Dense(32, 8)))
    place = folder / file
    if isinstance(value, str):
        modules = read_json(place)
        modules[-1]["type"] = value
        write_json(place, modules)
    elif value is None:
        place.unlink()
    else:
        write_json(place, read_json(place) | value)
    for model in (EncoderModel(name=str(folder)), StaticEmbeddingModel(name=str(folder))):
        with pytest.raises(ModelError):
            model.check_files()


def test_code_in_a_model_folder_is_not_executed(tiny_bert: str, tmp_path: Path) -> None:
    folder = Path(save(tmp_path / "own", tiny_bert, st.Pooling(32, "mean")))
    marker = tmp_path / "executed"
    (folder / "custom.py").write_text(f"open({str(marker)!r}, 'w').close()")
    first, last = read_json(folder / "modules.json")
    write_json(folder / "modules.json", [first, last | {"type": "custom.Module"}])
    with pytest.raises(ModelError):
        load_sentence_encoder(str(folder), 32)
    assert not marker.exists()
