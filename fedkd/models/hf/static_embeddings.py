"""Loading of static token embeddings saved by model2vec or sentence-transformers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.numpy import load_file
from tokenizers import Tokenizer
from torch import Tensor, nn

from fedkd._utils.arrays import Float32Array
from fedkd.models.hf.hub import SAFETENSORS_FILES, TOKENIZER_FILES
from fedkd.models.hf.loading import import_transformers, wrap_load_errors

MODEL2VEC, EMBEDDINGS_KEY = "model2vec", "embeddings"
_TABLE_NAMES = (EMBEDDINGS_KEY, "embedding.weight")  # model2vec, sentence-transformers


class StaticBackbone(nn.Module):
    """A frozen embedding table, shape (vocab_size, dim), that replaces a transformer backbone."""

    def __init__(self, vectors: Float32Array) -> None:
        super().__init__()
        count, width = vectors.shape
        self.embedding = nn.Embedding(count, width, _weight=torch.from_numpy(vectors))
        self.embedding.requires_grad_(False)
        self.config = import_transformers().PretrainedConfig(hidden_size=vectors.shape[1])

    def get_input_embeddings(self) -> nn.Embedding:
        """Return the embedding table, like the Transformers method of the same name."""
        return self.embedding

    def forward(self, features: dict[str, Tensor]) -> dict[str, Tensor]:
        """Add ``token_embeddings``, shape (batch_size, seq_len, dim), to the features."""
        return features | {"token_embeddings": self.embedding(features["input_ids"])}


def load_static_backbone(folder: Path, name: str, tokenizer: Any) -> StaticBackbone:
    """Load token embeddings, apply any per-token weights and zero out the unknown token."""
    with wrap_load_errors(name, SAFETENSORS_FILES[0]):
        tensors = load_file(folder / SAFETENSORS_FILES[0])
        (vectors,) = (tensors[key] for key in _TABLE_NAMES if key in tensors)
        vectors = vectors.astype(np.float32)
        if "mapping" in tensors:  # tokens that share a vector
            vectors = vectors[tensors["mapping"]]
        if "weights" in tensors:
            vectors = vectors * tensors["weights"].astype(np.float32)[:, None]
        if tokenizer.unk_token_id is not None:
            vectors[tokenizer.unk_token_id] = 0
    return StaticBackbone(np.ascontiguousarray(vectors))


def load_static_tokenizer(folder: Path, name: str) -> Any:
    """Load the tokenizer of a static embedding model, which adds no special tokens."""
    with wrap_load_errors(name, TOKENIZER_FILES[0]):
        return tokenizer_from_json((folder / TOKENIZER_FILES[0]).read_text(encoding="utf-8"))


def tokenizer_from_json(text: str) -> Any:
    """Build a tokenizer from its JSON definition, without adding special tokens or padding."""
    config = json.loads(text) | {"post_processor": None, "padding": None, "truncation": None}
    return import_transformers().PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer.from_str(json.dumps(config)),
        unk_token=config["model"].get("unk_token"),
    )
