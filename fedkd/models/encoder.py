"""A small head on a frozen sentence encoder."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from fedkd.models import sentence_encoder
from fedkd.models.base import Model, Precision
from fedkd.models.networks import encoder as networks
from fedkd.scenario.base import Count


class Encoder(Model):
    """A frozen sentence encoder, and a small head that is trained on its embeddings."""

    cost = 1
    travels = True

    model: Literal["encoder"] = "encoder"
    name: str = Field(
        description="sentence encoder: transformers model name, such as "
        "'sentence-transformers/all-MiniLM-L6-v2', or local folder"
    )
    hidden: Annotated[int, Field(ge=0)] = Field(
        64, description="width of the head's hidden layer; 0 is a linear head"
    )
    max_tokens: Count = Field(128, description="longest input in tokens")
    precision: Precision | None = Field(
        None, description="numbers that the encoder computes with; float32 when absent"
    )

    @property
    def embedding_width(self) -> int | None:
        """Width of the head's hidden layer; of a linear head only the encoder's files tell."""
        return self.hidden or None

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` where the encoder's files cannot be used."""
        sentence_encoder.check_encoder_files(self.name)

    def build(
        self,
        labels: int,
        *,
        seed: int,
        public_text: Sequence[str],
        fit_text: Sequence[str],
        cache: Path | None = None,
    ) -> networks.EncoderClassifier:
        """Return an untrained head on the encoder, whose embeddings are kept in ``cache``."""
        return networks.new_head(
            labels,
            self.name,
            seed=seed,
            hidden=self.hidden,
            max_tokens=self.max_tokens,
            precision=self.precision,
            cache=cache,
        )

    @classmethod
    def load(cls, folder: Path, cache: Path | None = None) -> networks.EncoderClassifier:
        """Return a saved head with its encoder: that in ``folder/encoder``, else by its name.

        Raises:
            ModelError: the encoder is missing or is another one than in training.
        """
        return networks.load_head(folder, cache)
