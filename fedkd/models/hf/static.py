"""Static embeddings: a vector for each token, their mean, and a small head; all of it is trained.

The token vectors come from a folder of model2vec (Tulkens and van Dongen, 2024), or from the first
layer of any encoder, whose principal components are weighted as theirs are.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from fedkd.models.base import Epochs, LearningRate, Patience, TrainableModel
from fedkd.models.hf import sentence_encoder, static_network
from fedkd.scenario.base import PositiveInt


class StaticEmbeddingModel(TrainableModel):
    """A vector for each token, the mean of a text's, and a head on that; no encoder is left."""

    cosine_decay = True
    is_portable = True

    model: Literal["static"] = "static"
    epochs: Epochs = 20
    learning_rate: LearningRate = 0.002
    # Decay would touch the whole table at every step, which takes longer than all the rest.
    weight_decay: Annotated[float, Field(ge=0)] = Field(0.0, description="AdamW decay")
    patience: Patience = 5
    name: str = Field(
        description="static embeddings (model2vec) or a sentence encoder to take token vectors "
        "from: name on the hub or local folder"
    )
    embedding_dim: PositiveInt = Field(
        256, description="widest that vectors taken from an encoder are"
    )
    hidden_size: Annotated[int, Field(ge=0)] = Field(
        0, description="width of the head's hidden layer; 0 is a linear head"
    )
    max_length: PositiveInt = Field(512, description="longest input in tokens")

    @property
    def feature_dim(self) -> int | None:
        """Width of the head's hidden layer; of a linear head only the files tell."""
        return self.hidden_size or None

    def check_files(self) -> None:
        """Raise :class:`~fedkd.errors.ModelError` where the embeddings' files cannot be used."""
        sentence_encoder.check_encoder_files(self.name)

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_texts: Sequence[str],
        fit_texts: Sequence[str],
        cache_dir: Path | None = None,
    ) -> static_network.StaticClassifier:
        """Return an untrained head on token vectors as they come."""
        return static_network.build_static(
            self.name,
            num_classes,
            seed=seed,
            embedding_dim=self.embedding_dim,
            hidden_size=self.hidden_size,
            max_tokens=self.max_length,
        )

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> static_network.StaticClassifier:
        """Return the classifier that :meth:`StaticClassifier.save` wrote."""
        return static_network.load_static(folder)
