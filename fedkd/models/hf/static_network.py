"""A classifier on mean-pooled static token embeddings."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd._utils.files import write_json
from fedkd.models.base import DenseNetwork, ExportSpec
from fedkd.models.bow.sparse_layer import SparseEmbeddingBag
from fedkd.models.bow.tfidf import SparseInputs
from fedkd.models.determinism import fork_rng
from fedkd.models.features import Head
from fedkd.models.hf.encoder_network import mean_embedding
from fedkd.models.hf.loading import wrap_load_errors
from fedkd.models.hf.sentence_encoder import MODEL2VEC
from fedkd.models.hf.tokenization import static_tokenizer, token_export_spec, tokenize
from fedkd.models.inputs import ModelInputs, as_indices
from fedkd.models.serialization import (
    ModelMetadata,
    check_class_names,
    corrupt_model_error,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)

EMBEDDINGS_KEY = "embeddings"  # as in model2vec
SIF_COEFFICIENT = 1e-4  # a token with this relative frequency gets weight 0.5


def load_static(folder: Path) -> StaticClassifier:
    """Load a saved static embedding classifier."""
    metadata, tensors = read_metadata(folder), read_weights(folder)
    if EMBEDDINGS_KEY not in tensors:
        raise corrupt_model_error("weights", folder, f"the tensor {EMBEDDINGS_KEY!r} is missing")
    tensors["table.weight"] = tensors.pop(EMBEDDINGS_KEY)
    tokens, width = tensors["table.weight"].shape
    with fork_rng(0):
        module = StaticNetwork(
            tokens, width, metadata.get_int("hidden_size"), len(metadata.class_names)
        )
    module.load_state_dict(tensors)
    module.eval()
    with wrap_load_errors(str(folder), "tokenizer.json"):
        tokenizer = static_tokenizer((folder / "tokenizer.json").read_text(encoding="utf-8"))
    return StaticClassifier(
        len(metadata.class_names), tokenizer, module, metadata.get_int("max_length")
    )


def sif_weighted_pca(vectors: Float32Array, num_components: int) -> Float32Array:
    """Reduce token embeddings by PCA and apply smooth inverse frequency (SIF) weights.

    A token with frequency p gets weight a / (a + p) (Arora et al., ICLR 2017). As in model2vec, p
    is estimated by Zipf's law, assuming that the vocabulary is sorted by frequency.

    Args:
        vectors: Token embeddings, shape (vocab_size, dim).
        num_components: Maximum number of principal components.

    Returns:
        Float32 embeddings, shape (vocab_size, min(num_components, dim)).
    """
    centered = vectors.astype(np.float64) - vectors.mean(axis=0, dtype=np.float64)
    _, directions = np.linalg.eigh(centered.T @ centered)
    frequencies = 1 / np.arange(2, len(vectors) + 2)
    weights = SIF_COEFFICIENT / (SIF_COEFFICIENT + frequencies / frequencies.sum())
    components = centered @ directions[:, ::-1][:, :num_components]
    weighted: Float32Array = (components * weights[:, None]).astype(np.float32)
    return weighted


class StaticNetwork(nn.Module):
    """Mean-pooled token embeddings followed by a classification head."""

    def __init__(
        self, vocab_size: int, embedding_dim: int, hidden_size: int, num_classes: int
    ) -> None:
        super().__init__()
        self.table = SparseEmbeddingBag(vocab_size, embedding_dim)
        self.head = Head(embedding_dim, [hidden_size], num_classes)

    def forward(self, columns: Tensor, values: Tensor, offsets: Tensor) -> Tensor:
        """Return logits. See :meth:`SparseEmbeddingBag.sum_bags` for the inputs."""
        logits: Tensor = self.head(self.table.sum_bags(columns, values, offsets))
        return logits


class PaddedNetwork(nn.Module):
    """Adapter that runs a :class:`StaticNetwork` on padded batches, for ONNX export."""

    def __init__(self, network: StaticNetwork) -> None:
        super().__init__()
        self.network = network

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        """Return logits, shape (batch_size, num_classes). Empty sequences are allowed."""
        mean = mean_embedding(self.network.table.weight, input_ids, attention_mask)
        logits: Tensor = self.network.head(mean + self.network.table.bias)
        return logits


@dataclass(frozen=True)
class StaticClassifier:
    """A classifier on static token embeddings. It always runs on the CPU."""

    num_classes: int
    tokenizer: Any
    module: StaticNetwork
    max_tokens: int

    def featurize(self, texts: Sequence[str]) -> SparseInputs:
        """Tokenize texts and weight each token by 1 / length, for mean pooling."""
        tokens = tokenize(self.tokenizer, texts, self.max_tokens)
        weights = np.repeat(1 / np.maximum(tokens.lengths, 1), tokens.lengths)
        return SparseInputs(tokens.ragged, tokens.ids, weights.astype(np.float32))

    def logits(self, inputs: SparseInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes)."""
        logits: Tensor = self.module(**inputs.batch(as_indices(indices)))
        return logits

    def as_dense(self) -> DenseNetwork:
        """Return the head for training with DP-SGD. The token embeddings stay frozen."""

        def means(inputs: ModelInputs, indices: Int64Array) -> Tensor:
            with torch.no_grad():
                return self.module.table.sum_bags(**inputs.batch(indices))

        return self.module.head.as_dense(means)

    def export_spec(self) -> ExportSpec:
        """Return the ONNX export specification of the combined embeddings and head."""
        return token_export_spec(PaddedNetwork(self.module), self.tokenizer, self.max_tokens)

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the classifier and a model card in a format that model2vec can also load."""
        names = check_class_names(class_names, self.num_classes)
        values = {"hidden_size": self.module.head.hidden_sizes[0], "max_length": self.max_tokens}
        write_metadata(folder, ModelMetadata("static", names, values))
        tensors = self.module.state_dict()
        tensors[EMBEDDINGS_KEY] = tensors.pop("table.weight")
        write_weights(folder, tensors)
        write_json(folder / "config.json", {"model_type": MODEL2VEC, "normalize": True})
        self.tokenizer.backend_tokenizer.save(str(folder / "tokenizer.json"))
