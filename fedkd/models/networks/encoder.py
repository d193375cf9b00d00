"""A small head on a frozen sentence encoder, whose embeddings are computed once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from torch import Tensor, nn
from torch.nn import functional as F

from fedkd.arrays import Int64Array
from fedkd.errors import ModelError, expected
from fedkd.models.base import DenseNetwork, Precision, TensorNetwork
from fedkd.models.determinism import forked_generator
from fedkd.models.inputs import Inputs, VectorInputs, as_rows
from fedkd.models.model_card import (
    ModelMetadata,
    check_names,
    read_metadata,
    read_weights,
    write_metadata,
    write_weights,
)
from fedkd.models.sentence_encoder import SentenceEncoder, load_sentence_encoder
from fedkd.models.tokens import token_network
from fedkd.seeds import seed_for


def new_head(
    labels: int,
    name: str,
    *,
    seed: int,
    hidden: int,
    max_tokens: int,
    precision: Precision | None,
    cache: Path | None,
) -> EncoderClassifier:
    """Return an untrained head on a sentence encoder.

    Args:
        labels: number of its outputs.
        name: of the encoder, or its folder.
        seed: what the initial weights are drawn from.
        hidden: width of the hidden layer; 0 is a linear head.
        max_tokens: longest input.
        precision: numbers that the encoder computes with.
        cache: folder for the embeddings.
    """
    encoder = load_sentence_encoder(name, max_tokens).in_precision(precision)
    with forked_generator(seed_for(seed, "", 0, "initial weights")):
        module = EncoderHead(encoder.width, hidden, labels)
    return EncoderClassifier(labels, encoder, module, cache)


def load_head(folder: Path, cache: Path | None = None) -> EncoderClassifier:
    """Return a saved head with its encoder: that in ``folder/encoder``, else by its name.

    Raises:
        ModelError: the encoder is missing or is another one than in training.
    """
    metadata, beside = read_metadata(folder), folder / "encoder"
    name = str(beside) if beside.is_dir() else str(metadata.values.get("encoder"))
    precision = metadata.values.get("precision")
    encoder = load_sentence_encoder(name, metadata.count("max_tokens")).in_precision(precision)
    if encoder.identity != metadata.values.get("encoder_identity"):
        relation = "be the one that the head was trained on"
        remedy = f"a copy of that encoder in {beside}"
        raise ModelError(expected("encoder", name, relation, remedy))
    with forked_generator(0):
        module = EncoderHead(encoder.width, metadata.count("hidden"), len(metadata.labels))
    module.load_state_dict(read_weights(folder))
    module.eval()
    return EncoderClassifier(len(metadata.labels), encoder, module, cache)


class EncoderHead(nn.Module):
    """A linear layer, or a hidden layer with ReLU and a linear layer, on standardised vectors.

    Each vector is brought to mean 0 and variance 1, so one step size suits every encoder.
    """

    def __init__(self, width: int, hidden: int, labels: int) -> None:
        super().__init__()
        self.hidden = nn.Linear(width, hidden) if hidden else None
        self.out = nn.Linear(hidden or width, labels)
        nn.init.zeros_(self.out.bias)
        if not hidden:
            nn.init.zeros_(self.out.weight)

    def forward(self, vectors: Tensor) -> Tensor:
        """Return logits (batch, labels) of embeddings (batch, D) float32."""
        vectors = self.standardise(vectors)
        if self.hidden is not None:
            vectors = F.relu(self.hidden(vectors))
        logits: Tensor = self.out(vectors)
        return logits

    def standardise(self, vectors: Tensor) -> Tensor:
        """Return vectors (batch, D) of mean 0 and variance 1 each."""
        return F.layer_norm(vectors, vectors.shape[-1:])

    @property
    def hidden_width(self) -> int:
        """Width of the hidden layer, 0 where there is none."""
        return 0 if self.hidden is None else self.hidden.out_features

    def dense(self, vectors: Callable[[Inputs, Int64Array], Tensor]) -> DenseNetwork:
        """Return the linear layers; ``vectors`` gives those of some input rows, (batch, D)."""
        hidden = [] if self.hidden is None else [self.hidden, nn.ReLU()]

        def features(inputs: Inputs, rows: Int64Array) -> Tensor:
            return self.standardise(vectors(inputs, rows))

        return DenseNetwork(nn.Sequential(*hidden, self.out), features, 0.1)


@dataclass(frozen=True)
class EncoderClassifier:
    """A shared frozen encoder and a head of one's own, the latter always on the CPU."""

    labels: int
    encoder: SentenceEncoder
    module: EncoderHead
    cache: Path | None = None

    def inputs(self, texts: Sequence[str]) -> VectorInputs:
        """Return the texts' embeddings, from the cache where they are there."""
        return VectorInputs(self.encoder.encode(texts, self.cache))

    def logits(self, inputs: VectorInputs, rows: Tensor | Int64Array) -> Tensor:
        """Return logits (batch, labels) float32 of the given row numbers."""
        logits: Tensor = self.module(**inputs.batch(as_rows(rows)))
        return logits

    def dense(self) -> DenseNetwork:
        """Return the head on standardised embeddings (batch, D)."""
        return self.module.dense(lambda inputs, rows: inputs.batch(rows)["vectors"])

    def network(self) -> TensorNetwork:
        """Return encoder and head as one, which reads token ids and their mask."""
        encoder = self.encoder
        module = EncodedClassifier(encoder.network, self.module)
        return token_network(module, encoder.tokenizer, encoder.max_tokens)

    def save(self, folder: Path, label_names: Sequence[str]) -> None:
        """Write the head, label names, a README and which encoder it stands on."""
        names = check_names(label_names, self.labels)
        values = {
            "encoder": self.encoder.name,
            "encoder_identity": self.encoder.identity,
            "max_tokens": self.encoder.max_tokens,
            "hidden": self.module.hidden_width,
        }
        if self.encoder.precision is not None:
            values["precision"] = self.encoder.precision
        write_metadata(folder, ModelMetadata("encoder", names, values))
        write_weights(folder, self.module.state_dict())


class EncodedClassifier(nn.Module):
    """A sentence encoder and the head on it as one network on tokens."""

    def __init__(self, encoder: nn.Module, head: EncoderHead) -> None:
        super().__init__()
        self.encoder, self.head = encoder, head

    def forward(self, input_ids: Tensor, attention_mask: Tensor) -> Tensor:
        """Return logits (rows, labels)."""
        features = self.encoder({"input_ids": input_ids, "attention_mask": attention_mask})
        logits: Tensor = self.head(features["sentence_embedding"])
        return logits
