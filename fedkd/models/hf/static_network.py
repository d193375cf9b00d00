"""A vector for each token, the mean of a text's, and a small head on that."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd._utils.files import write_json
from fedkd._utils.seeds import derive_seed
from fedkd.errors import ModelError, expected
from fedkd.models.base import EMPTY_INPUT_KEY, DenseNetwork, ExportSpec
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.bow.tfidf import SparseInputs
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.encoder_network import EncoderHead
from fedkd.models.hf.loading import is_static, resolve_model_dir
from fedkd.models.hf.sentence_encoder import load_sentence_encoder
from fedkd.models.hf.static_embeddings import (
    EMBEDDINGS_KEY,
    MODEL2VEC,
    load_static_tokenizer,
    tokenizer_from_json,
)
from fedkd.models.hf.tokenization import token_export_spec, tokenize
from fedkd.models.inputs import Inputs, as_indices
from fedkd.models.serialization import (
    ModelMetadata,
    check_class_names,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)

SIF_COEFFICIENT = 1e-4  # a token weighs half where its share of all is this


def build_static(
    name: str, num_classes: int, *, seed: int, embedding_dim: int, hidden_size: int, max_tokens: int
) -> StaticClassifier:
    """Return an untrained head on token vectors as they come.

    Args:
        name: static embeddings, or a sentence encoder to take token vectors from.
        num_classes: number of its outputs.
        seed: what the head's initial weights are drawn from.
        embedding_dim: widest that vectors taken from an encoder are.
        hidden_size: width of the head's hidden layer; 0 is a linear head.
        max_tokens: longest input.
    """
    encoder = load_sentence_encoder(name, max_tokens)
    body: Any = encoder.backbone
    vectors = body.get_input_embeddings().weight.detach().cpu().numpy()
    if not is_static(resolve_model_dir(name)):
        vectors = sif_weighted_pca(vectors, embedding_dim)
    with fork_rng(derive_seed(seed, "", 0, "initial weights")):
        module = StaticNetwork(len(vectors), vectors.shape[1], hidden_size, num_classes)
    # The head sees no scale, but the size of a step is set for vectors of this one.
    scale = np.sqrt(np.square(vectors, dtype=np.float64).mean()) or 1.0
    with torch.no_grad():
        module.table.weight.copy_(torch.from_numpy(vectors / np.float32(scale)))
    tokenizer = tokenizer_from_json(encoder.tokenizer.backend_tokenizer.to_str())
    return StaticClassifier(num_classes, tokenizer, module, max_tokens)


def load_static(folder: Path) -> StaticClassifier:
    """Return the classifier that :meth:`StaticClassifier.save` wrote."""
    metadata, tensors = read_metadata(folder), read_weights(folder)
    if EMBEDDINGS_KEY not in tensors:
        relation = f"hold {EMBEDDINGS_KEY!r}"
        raise ModelError(expected("weights", str(folder), relation, "saving it anew"))
    tensors["table.weight"] = tensors.pop(EMBEDDINGS_KEY)
    tokens, width = tensors["table.weight"].shape
    with fork_rng(0):
        module = StaticNetwork(
            tokens, width, metadata.get_int("hidden_size"), len(metadata.class_names)
        )
    module.load_state_dict(tensors)
    module.eval()
    tokenizer = load_static_tokenizer(folder, str(folder))
    return StaticClassifier(
        len(metadata.class_names), tokenizer, module, metadata.get_int("max_length")
    )


def sif_weighted_pca(vectors: Float32Array, num_components: int) -> Float32Array:
    """Return the principal components of token vectors, common tokens weighing less.

    As model2vec does: a token's share of all is taken to follow Zipf's law, since vocabularies are
    sorted by how common their tokens are, and weighs a / (a + share) (Arora et al., ICLR 2017).

    Args:
        vectors: (tokens, D).
        num_components: most components.

    Returns:
        (tokens, min(width, D)) float32.
    """
    centred = vectors.astype(np.float64) - vectors.mean(axis=0, dtype=np.float64)
    _, directions = np.linalg.eigh(centred.T @ centred)
    shares = 1 / np.arange(2, len(vectors) + 2)
    weights = SIF_COEFFICIENT / (SIF_COEFFICIENT + shares / shares.sum())
    components = centred @ directions[:, ::-1][:, :num_components]
    weighted: Float32Array = (components * weights[:, None]).astype(np.float32)
    return weighted


class StaticNetwork(nn.Module):
    """Means of token vectors, and an :class:`EncoderHead` on them."""

    def __init__(
        self, vocab_size: int, embedding_dim: int, hidden_size: int, num_classes: int
    ) -> None:
        super().__init__()
        self.table = SparseEmbeddingBag(vocab_size, embedding_dim)
        self.head = EncoderHead(embedding_dim, hidden_size, num_classes)

    def forward(self, columns: Tensor, values: Tensor, begins: Tensor) -> Tensor:
        """Return logits (batch, labels) float32; arguments as of :meth:`SparseEmbeddingBag.sums`."""
        logits: Tensor = self.head(self.table.sum_bags(columns, values, begins))
        return logits


class PaddedNetwork(nn.Module):
    """A :class:`StaticNetwork` that reads a batch of texts filled up to one length."""

    def __init__(self, network: StaticNetwork) -> None:
        super().__init__()
        self.network = network

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        """Return logits (batch, labels); a text may have no token."""
        table = self.network.table
        present = attention_mask.unsqueeze(-1).to(table.weight.dtype)
        total = (F.embedding(input_ids, table.weight) * present).sum(dim=1)
        logits: Tensor = self.network.head(total / present.sum(dim=1).clamp(min=1) + table.bias)
        return logits


@dataclass(frozen=True)
class StaticClassifier:
    """Static embeddings and a head on them; always on the CPU, where looking up is quick."""

    num_classes: int
    tokenizer: Any
    module: StaticNetwork
    max_tokens: int

    def featurize(self, texts: Sequence[str]) -> SparseInputs:
        """Return the texts' tokens, each with its share of the text."""
        tokens = tokenize(self.tokenizer, texts, self.max_tokens)
        shares = np.repeat(1 / np.maximum(tokens.lengths, 1), tokens.lengths)
        return SparseInputs(tokens.ragged, tokens.ids, shares.astype(np.float32))

    def logits(self, inputs: SparseInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) float32 of the given row numbers."""
        logits: Tensor = self.module(**inputs.batch(as_indices(indices)))
        return logits

    def as_dense(self) -> DenseNetwork:
        """Return the head on standardized means (batch, D); token vectors stay as they are."""

        def means(inputs: Inputs, indices: Int64Array) -> Tensor:
            with torch.no_grad():
                return self.module.table.sum_bags(**inputs.batch(indices))

        return self.module.head.as_dense(means)

    def export_spec(self) -> ExportSpec:
        """Return table and head as one, which reads token ids and their mask."""
        network = token_export_spec(PaddedNetwork(self.module), self.tokenizer, self.max_tokens)
        return replace(network, metadata={**network.metadata, EMPTY_INPUT_KEY: "yes"})

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Write the head and a README beside static embeddings that model2vec reads too."""
        names = check_class_names(class_names, self.num_classes)
        values = {"hidden_size": self.module.head.hidden_size, "max_length": self.max_tokens}
        write_metadata(folder, ModelMetadata("static", names, values))
        tensors = self.module.state_dict()
        tensors[EMBEDDINGS_KEY] = tensors.pop("table.weight")
        write_weights(folder, tensors)
        write_json(folder / "config.json", {"model_type": MODEL2VEC, "normalize": True})
        self.tokenizer.backend_tokenizer.save(str(folder / "tokenizer.json"))
