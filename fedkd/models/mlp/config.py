"""Configuration of the multilayer perceptron."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from pydantic import Field

from fedkd._utils.seeds import derive_seed
from fedkd.errors import ModelError
from fedkd.models.base import Epochs, LearningRate, Patience, TrainableModel
from fedkd.models.determinism import fork_rng
from fedkd.models.mlp import network
from fedkd.scenario.base import PositiveInt


class MLP(TrainableModel):
    """A multilayer perceptron with ReLU activations, for numeric feature vectors."""

    cpu_only = True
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
        public_inputs: Sequence[str],
        fit_inputs: Sequence[str],
        cache_dir: Path | None = None,
    ) -> network.MLPClassifier:
        """Build an untrained MLP whose input normalization is fit on ``fit_inputs``.

        The head is initialized last, so the hidden layers do not depend on its size.
        """
        vectors = network.parse_vectors(fit_inputs)
        if not len(vectors):
            raise ModelError("An MLP needs at least one training sample.", key="fit_inputs")
        with fork_rng(derive_seed(seed, "", 0, "initial weights")):
            module = network.MLPNetwork(vectors.shape[1], self.hidden_sizes, num_classes)
        std = vectors.std(axis=0, dtype=np.float64)
        scale = float(np.sqrt((std[std > 0] ** 2).mean())) if std.any() else 1.0
        module.mean.copy_(torch.from_numpy(vectors.mean(axis=0, dtype=np.float64)))
        module.scale.fill_(scale)
        return network.MLPClassifier(num_classes, module)

    @classmethod
    def load(cls, folder: Path, cache_dir: Path | None = None) -> network.MLPClassifier:
        """Load a saved MLP classifier."""
        return network.load_mlp(folder)
