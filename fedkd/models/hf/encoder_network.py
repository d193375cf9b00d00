"""A small head on a frozen sentence encoder, whose embeddings are computed once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.errors import ModelError, expected
from fedkd.models.base import DenseNetwork, ExportSpec, Precision
from fedkd.models.determinism import fork_rng
from fedkd.models.hf.sentence_encoder import SentenceEncoder, load_sentence_encoder
from fedkd.models.hf.tokenization import token_export_spec
from fedkd.models.inputs import Inputs, VectorInputs, as_indices
from fedkd.models.serialization import (
    ModelMetadata,
    check_class_names,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)


def build_encoder_classifier(
    num_classes: int,
    name: str,
    *,
    seed: int,
    hidden_size: int,
    max_tokens: int,
    precision: Precision | None,
    cache_dir: Path | None,
) -> EncoderClassifier:
    """Return an untrained head on a sentence encoder.

    Args:
        num_classes: number of its outputs.
        name: of the encoder, or its folder.
        seed: what the initial weights are drawn from.
        hidden_size: width of the hidden layer; 0 is a linear head.
        max_tokens: longest input.
        precision: numbers that the encoder computes with.
        cache_dir: folder for the embeddings.
    """
    encoder = load_sentence_encoder(name, max_tokens).with_precision(precision)
    with fork_rng(derive_seed(seed, "", 0, "initial weights")):
        module = EncoderHead(encoder.embedding_dim, hidden_size, num_classes)
    return EncoderClassifier(num_classes, encoder, module, cache_dir)


def load_encoder_classifier(folder: Path, cache_dir: Path | None = None) -> EncoderClassifier:
    """Return a saved head with its encoder: that in ``folder/encoder``, else by its name.

    Raises:
        ModelError: the encoder is missing or is another one than in training.
    """
    metadata, beside = read_metadata(folder), folder / "encoder"
    name = str(beside) if beside.is_dir() else str(metadata.values.get("encoder"))
    precision = metadata.values.get("dtype")
    encoder = load_sentence_encoder(name, metadata.get_int("max_length")).with_precision(precision)
    if encoder.fingerprint != metadata.values.get("encoder_fingerprint"):
        relation = "be the one that the head was trained on"
        remedy = f"a copy of that encoder in {beside}"
        raise ModelError(expected("encoder", name, relation, remedy))
    with fork_rng(0):
        module = EncoderHead(
            encoder.embedding_dim, metadata.get_int("hidden_size"), len(metadata.class_names)
        )
    module.load_state_dict(read_weights(folder))
    module.eval()
    return EncoderClassifier(len(metadata.class_names), encoder, module, cache_dir)


class EncoderHead(nn.Module):
    """A linear layer, or a hidden layer with ReLU and a linear layer, on standardized vectors.

    Each vector is brought to mean 0 and variance 1, so one step size suits every encoder.
    """

    def __init__(self, embedding_dim: int, hidden_size: int, num_classes: int) -> None:
        super().__init__()
        self.hidden = nn.Linear(embedding_dim, hidden_size) if hidden_size else None
        self.out = nn.Linear(hidden_size or embedding_dim, num_classes)
        nn.init.zeros_(self.out.bias)
        if not hidden_size:
            nn.init.zeros_(self.out.weight)

    def forward(self, vectors: Tensor) -> Tensor:
        """Return logits (batch, labels) of embeddings (batch, D) float32."""
        vectors = self.standardize(vectors)
        if self.hidden is not None:
            vectors = F.relu(self.hidden(vectors))
        logits: Tensor = self.out(vectors)
        return logits

    def standardize(self, vectors: Tensor) -> Tensor:
        """Return vectors (batch, D) of mean 0 and variance 1 each."""
        return F.layer_norm(vectors, vectors.shape[-1:])

    @property
    def hidden_size(self) -> int:
        """Width of the hidden layer, 0 where there is none."""
        return 0 if self.hidden is None else self.hidden.out_features

    def as_dense(self, vectors: Callable[[Inputs, Int64Array], Tensor]) -> DenseNetwork:
        """Return the linear layers; ``vectors`` gives those of some input rows, (batch, D)."""
        hidden = [] if self.hidden is None else [self.hidden, nn.ReLU()]

        def features(inputs: Inputs, indices: Int64Array) -> Tensor:
            return self.standardize(vectors(inputs, indices))

        return DenseNetwork(nn.Sequential(*hidden, self.out), features, 0.1)


@dataclass(frozen=True)
class EncoderClassifier:
    """A shared frozen encoder and a head of one's own, the latter always on the CPU."""

    num_classes: int
    encoder: SentenceEncoder
    module: EncoderHead
    cache_dir: Path | None = None

    def featurize(self, texts: Sequence[str]) -> VectorInputs:
        """Return the texts' embeddings, from the cache where they are there."""
        return VectorInputs(self.encoder.encode(texts, self.cache_dir))

    def logits(self, inputs: VectorInputs, indices: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) float32 of the given row numbers."""
        logits: Tensor = self.module(**inputs.batch(as_indices(indices)))
        return logits

    def as_dense(self) -> DenseNetwork:
        """Return the head on standardized embeddings (batch, D)."""
        return self.module.as_dense(lambda inputs, rows: inputs.batch(rows)["vectors"])

    def export_spec(self) -> ExportSpec:
        """Return encoder and head as one, which reads token ids and their mask."""
        encoder = self.encoder
        module = EncoderWithHead(encoder.network, self.module)
        return token_export_spec(module, encoder.tokenizer, encoder.max_tokens)

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Write the head, label names, a README and which encoder it stands on."""
        names = check_class_names(class_names, self.num_classes)
        values = {
            "encoder": self.encoder.name,
            "encoder_fingerprint": self.encoder.fingerprint,
            "max_length": self.encoder.max_tokens,
            "hidden_size": self.module.hidden_size,
        }
        if self.encoder.precision is not None:
            values["dtype"] = self.encoder.precision
        write_metadata(folder, ModelMetadata("encoder", names, values))
        write_weights(folder, self.module.state_dict())


class EncoderWithHead(nn.Module):
    """A sentence encoder and the head on it as one network on tokens."""

    def __init__(self, encoder: nn.Module, head: EncoderHead) -> None:
        super().__init__()
        self.encoder, self.head = encoder, head

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        """Return logits (rows, labels)."""
        features = self.encoder({"input_ids": input_ids, "attention_mask": attention_mask})
        logits: Tensor = self.head(features["sentence_embedding"])
        return logits
