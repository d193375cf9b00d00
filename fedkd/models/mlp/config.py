"""Configuration of the multilayer perceptron."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from pydantic import Field

from fedkd.models.base import Epochs, LearningRate, Patience, TrainableModel
from fedkd.models.mlp import network
from fedkd.scenario.base import PositiveInt


class MLP(TrainableModel):
    """A multilayer perceptron with ReLU activations, for numeric feature vectors."""

    text_inputs = False
    is_portable = True

    model: Literal["mlp"] = "mlp"
    epochs: Epochs = 100
    learning_rate: LearningRate = 0.005
    patience: Patience = 10
    hidden_sizes: tuple[PositiveInt, ...] = Field(
        (64,), description="Sizes of the hidden layers, from input to output."
    )

    @property
    def feature_dim(self) -> int | None:
        """Size of the last hidden layer, or None for a linear model."""
        return self.hidden_sizes[-1] if self.hidden_sizes else None

    def build(
        self,
        num_classes: int,
        *,
        seed: int,
        public_texts: Sequence[str],
        fit_texts: Sequence[str],
        cache_dir: Path | None = None,
    ) -> network.MLPClassifier:
        """Build an untrained MLP whose input normalization is fit on ``fit_texts``."""
        return network.build_mlp(num_classes, fit_texts, seed=seed, hidden_sizes=self.hidden_sizes)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> network.MLPClassifier:
        """Load a saved MLP classifier."""
        return network.load_mlp(folder)
