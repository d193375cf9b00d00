"""Static embeddings as model2vec and sentence-transformers write them, read as an encoder."""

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
_TABLE_NAMES = (EMBEDDINGS_KEY, "embedding.weight")  # of sentence-transformers


class StaticBackbone(nn.Module):
    """A transformer without layers: the last state of a token is its vector.

    Args:
        vectors: of all tokens, (tokens, D).
    """

    def __init__(self, vectors: Float32Array) -> None:
        super().__init__()
        count, width = vectors.shape
        self.embedding = nn.Embedding(count, width, _weight=torch.from_numpy(vectors))
        self.embedding.requires_grad_(False)
        self.config = import_transformers().PretrainedConfig(hidden_size=vectors.shape[1])

    def get_input_embeddings(self) -> nn.Embedding:
        """Return the table, as transformers do."""
        return self.embedding

    def forward(self, features: dict[str, Tensor]) -> dict[str, Tensor]:
        """Add ``token_embeddings`` (batch, tokens, D), as a sentence-transformers module does."""
        return features | {"token_embeddings": self.embedding(features["input_ids"])}


def load_static_backbone(folder: Path, name: str, tokenizer: Any) -> StaticBackbone:
    """Return the token vectors in a folder, with what each token weighs.

    A token that the vocabulary lacks has the vector 0, and so no say in where a text lies.
    """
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
    """Return the tokenizer in a folder as :func:`tokenizer_from_json` has it."""
    with wrap_load_errors(name, TOKENIZER_FILES[0]):
        return tokenizer_from_json((folder / TOKENIZER_FILES[0]).read_text(encoding="utf-8"))


def tokenizer_from_json(text: str) -> Any:
    """Return a tokenizer that puts no token before or after a text; ``text`` is its JSON."""
    layout = json.loads(text) | {"post_processor": None, "padding": None, "truncation": None}
    return import_transformers().PreTrainedTokenizerFast(
        tokenizer_object=Tokenizer.from_str(json.dumps(layout)),
        unk_token=layout["model"].get("unk_token"),
    )
