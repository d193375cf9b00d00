"""Configuration of a classification head on a frozen sentence encoder."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, model_validator

from fedkd._utils.seeds import derive_seed
from fedkd.inputs.text import TextPairs
from fedkd.models.base import (
    Epochs,
    LearningRate,
    MaxLength,
    Precision,
    TrainableModel,
    ValidationFraction,
)
from fedkd.models.determinism import fork_rng
from fedkd.models.features import Head
from fedkd.models.hf import encoder_network, sentence_encoder
from fedkd.models.hf.hub import model_files


class EncoderModel(TrainableModel):
    """A classification head trained on the embeddings of a frozen sentence encoder."""

    input_types = ("text", "pair")
    relative_cost = 1
    cosine_decay = True
    is_portable = True

    model: Literal["encoder"] = "encoder"
    epochs: Epochs = 20
    learning_rate: LearningRate = Field(
        0.002, description="Initial learning rate. The default is 0.005 with a hidden layer."
    )
    validation_fraction: ValidationFraction = 0.05
    name: str = Field(
        description="Local directory or Hugging Face Hub ID of the sentence encoder, such as "
        "'sentence-transformers/all-MiniLM-L6-v2'."
    )
    hidden_size: Annotated[int, Field(ge=0)] = Field(
        0, description="Hidden layer size of the classification head, or 0 for a linear head."
    )
    max_length: MaxLength = None
    dtype: Precision | None = Field(
        None, description="Floating-point precision of the encoder. The default is float32."
    )

    @model_validator(mode="before")
    @classmethod
    def _default_learning_rate(cls, settings: dict[str, Any]) -> dict[str, Any]:
        return {"learning_rate": 0.005} | settings if settings.get("hidden_size") else settings

    @property
    def feature_dim(self) -> int | None:
        """Size of the head's hidden layer, or None for a linear head."""
        return self.hidden_size or None

    def files(self) -> tuple[Path, ...]:
        """Return the directory of the pretrained weights."""
        return model_files(self.name)

    def open_set_model(self) -> EncoderModel:
        """Return a linear head on the same encoder."""
        encoder = self.model_dump(include={"name", "max_length", "dtype"})
        return EncoderModel(**encoder, learning_rate=0.003)

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` if the encoder cannot be loaded."""
        sentence_encoder.load_sentence_encoder(self.name, self.max_length)

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_inputs: Sequence[str],
        fit_inputs: Sequence[str],
        cache_dir: Path | None = None,
    ) -> encoder_network.EncoderClassifier:
        """Load the encoder and add an untrained classification head."""
        encoder = sentence_encoder.load_sentence_encoder(self.name, self.max_length)
        encoder = encoder.with_precision(self.dtype)
        pairs = isinstance(fit_inputs, TextPairs)
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            head = Head(
                encoder.embedding_dim * (4 if pairs else 1), [self.hidden_size], num_classes
            )
        return encoder_network.EncoderClassifier(head, encoder, cache_dir, pairs)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> encoder_network.EncoderClassifier:
        """Load a saved classification head and its encoder."""
        return encoder_network.load_encoder_classifier(folder, cache_dir)
