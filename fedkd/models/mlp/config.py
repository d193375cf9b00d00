"""A network of a few hidden layers on vectors of numbers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from pydantic import Field

from fedkd.models.base import Epochs, LearningRate, Patience, TrainableModel
from fedkd.models.mlp import network
from fedkd.scenario.base import PositiveInt


class MLP(TrainableModel):
    """A network of hidden layers with ReLU, on inputs that are vectors of numbers."""

    text_inputs = False
    is_portable = True

    model: Literal["mlp"] = "mlp"
    epochs: Epochs = 100
    learning_rate: LearningRate = 0.005
    patience: Patience = 10
    hidden_sizes: tuple[PositiveInt, ...] = Field(
        (64,), description="widths of the hidden layers, from the input on"
    )

    @property
    def feature_dim(self) -> int | None:
        """Width of the last hidden layer."""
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
        """Return an untrained network; ``fit_texts`` sets the columns' means and common spread."""
        return network.build_mlp(num_classes, fit_texts, seed=seed, hidden_sizes=self.hidden_sizes)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> network.MLPClassifier:
        """Return the network that :meth:`MLPClassifier.save` wrote."""
        return network.load_mlp(folder)
