"""A small head on a frozen sentence encoder."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from fedkd.models.base import Precision, TrainableModel
from fedkd.models.hf import encoder_network, sentence_encoder
from fedkd.scenario.base import PositiveInt


class EncoderModel(TrainableModel):
    """A frozen sentence encoder, and a small head that is trained on its embeddings."""

    relative_cost = 1
    is_portable = True

    model: Literal["encoder"] = "encoder"
    name: str = Field(
        description="sentence encoder: transformers model name, such as "
        "'sentence-transformers/all-MiniLM-L6-v2', or local folder"
    )
    hidden_size: Annotated[int, Field(ge=0)] = Field(
        64, description="width of the head's hidden layer; 0 is a linear head"
    )
    max_length: PositiveInt = Field(128, description="longest input in tokens")
    dtype: Precision | None = Field(
        None, description="numbers that the encoder computes with; float32 when absent"
    )

    @property
    def feature_dim(self) -> int | None:
        """Width of the head's hidden layer; of a linear head only the encoder's files tell."""
        return self.hidden_size or None

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` where the encoder's files cannot be used."""
        sentence_encoder.check_encoder_files(self.name)

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_texts: Sequence[str],
        fit_texts: Sequence[str],
        cache_dir: Path | None = None,
    ) -> encoder_network.EncoderClassifier:
        """Return an untrained head on the encoder, whose embeddings are kept in ``cache_dir``."""
        return encoder_network.build_encoder_classifier(
            num_classes,
            self.name,
            seed=seed,
            hidden_size=self.hidden_size,
            max_tokens=self.max_length,
            precision=self.dtype,
            cache_dir=cache_dir,
        )

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> encoder_network.EncoderClassifier:
        """Return a saved head with its encoder: that in ``folder/encoder``, else by its name.

        Raises:
            ModelError: the encoder is missing or is another one than in training.
        """
        return encoder_network.load_encoder_classifier(folder, cache_dir)
