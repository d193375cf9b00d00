"""Feature distillation: a student whose last hidden layer a loss can read while it trains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd.models.base import Classifier
from fedkd.training.embeddings import capture_inputs, last_layer, pool_features
from fedkd.training.trainer import LossFunction


@dataclass(frozen=True)
class FeatureDistillationWrapper:
    """A classifier that returns its features beside its logits, and trains an auxiliary module.

    Attributes:
        inner: the classifier; it alone is saved.
        auxiliary_module: maps features (batch, width) and row numbers (batch,) to a scalar loss;
            its parameters are trained with the classifier's.
    """

    inner: Classifier
    auxiliary_module: nn.Module

    @property
    def num_classes(self) -> int:
        """Number of the classifier's outputs."""
        return self.inner.num_classes

    @property
    def module(self) -> nn.Module:
        """The weights of classifier and auxiliary module."""
        return nn.ModuleList([self.inner.module, self.auxiliary_module])

    def featurize(self, texts: Sequence[str]) -> Any:
        """Return the texts featurized."""
        return self.inner.featurize(texts)

    def logits(self, inputs: Any, indices: Tensor | Int64Array) -> Tensor:
        """Return logits, then what the last layer reads: (batch, labels + width)."""
        with capture_inputs(last_layer(self.inner)) as features:
            logits = self.inner.logits(inputs, indices)
        return torch.cat(
            [logits, pool_features(features.pop(), inputs, indices).to(logits.dtype)], dim=1
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Write the classifier alone."""
        self.inner.save(folder, class_names)

    def auxiliary_loss(self, outputs: Tensor, indices: Tensor) -> Tensor:
        """Return the auxiliary module's loss of outputs (batch, labels + width)."""
        loss: Tensor = self.auxiliary_module(outputs[:, self.num_classes :], indices)
        return loss

    def with_auxiliary(self, loss: LossFunction) -> LossFunction:
        """Return a loss of the logits, plus that of the auxiliary module."""
        return lambda outputs, rows: (
            loss(outputs[:, : self.num_classes], rows) + self.auxiliary_loss(outputs, rows)
        )
