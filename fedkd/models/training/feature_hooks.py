"""Access to a student's penultimate-layer features during training, for feature distillation."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd.models.base import Classifier
from fedkd.models.head import capture_inputs, pool_features
from fedkd.models.training.embeddings import last_layer
from fedkd.models.training.trainer import LossFunction


@dataclass(frozen=True)
class FeatureDistillationWrapper:
    """Wrapper that appends a classifier's features to its logits for an auxiliary loss.

    Attributes:
        inner: The wrapped classifier.
        auxiliary_module: Maps features of shape (batch_size, dim) and sample indices to a scalar
            loss. It is trained jointly with the classifier.
    """

    inner: Classifier
    auxiliary_module: nn.Module

    @property
    def num_classes(self) -> int:
        """Number of the classifier's outputs."""
        return self.inner.num_classes

    @property
    def module(self) -> nn.Module:
        """The classifier and its feature distillation loss as one PyTorch module."""
        return nn.ModuleList([self.inner.module, self.auxiliary_module])

    def featurize(self, inputs: Sequence[Any]) -> Any:
        """Featurize texts with the wrapped classifier."""
        return self.inner.featurize(inputs)

    def logits(self, inputs: Any, indices: Int64Array) -> Tensor:
        """Return concatenated logits and features, shape (batch_size, num_classes + dim).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        with capture_inputs(last_layer(self.inner)) as features:
            logits = self.inner.logits(inputs, indices)
        return torch.cat(
            [logits, pool_features(features.pop(), inputs, indices).to(logits.dtype)], dim=1
        )

    def save(self, folder: Path, class_names: Sequence[str]) -> None:
        """Save the classifier without the auxiliary module."""
        self.inner.save(folder, class_names)

    def auxiliary_loss(self, outputs: Tensor, indices: Tensor) -> Tensor:
        """Compute the feature distillation loss from the hidden features in ``outputs``.

        Args:
            outputs: Result of :meth:`logits`, shape (batch_size, num_classes + dim).
            indices: Sample indices of the batch, shape (batch_size,).
        """
        loss: Tensor = self.auxiliary_module(outputs[:, self.num_classes :], indices)
        return loss

    def with_auxiliary(self, loss: LossFunction) -> LossFunction:
        """Return a loss function that adds the auxiliary loss to ``loss`` on the logits."""
        return lambda outputs, indices: (
            loss(outputs[:, : self.num_classes], indices) + self.auxiliary_loss(outputs, indices)
        )
