"""A network of a few hidden layers on vectors of numbers."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from pydantic import Field

from fedkd.models.base import Epochs, LearningRate, Model, Patience
from fedkd.models.networks import mlp as networks
from fedkd.scenario.base import Count


class Mlp(Model):
    """A network of hidden layers with ReLU, on inputs that are vectors of numbers."""

    prose = False
    travels = True

    model: Literal["mlp"] = "mlp"
    epochs: Epochs = 100
    learning_rate: LearningRate = 0.005
    patience: Patience = 10
    widths: tuple[Count, ...] = Field(
        (64,), description="widths of the hidden layers, from the input on"
    )

    @property
    def embedding_width(self) -> int | None:
        """Width of the last hidden layer."""
        return self.widths[-1] if self.widths else None

    def build(
        self,
        labels: int,
        *,
        seed: int,
        public_text: Sequence[str],
        fit_text: Sequence[str],
        cache: Path | None = None,
    ) -> networks.MlpClassifier:
        """Return an untrained network; ``fit_text`` sets the columns' means and common spread."""
        return networks.new_mlp(labels, fit_text, seed=seed, widths=self.widths)

    @classmethod
    def load(cls, folder: Path, cache: Path | None = None) -> networks.MlpClassifier:
        """Return the network that :meth:`MlpClassifier.save` wrote."""
        return networks.load_mlp(folder)
