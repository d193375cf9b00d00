"""The minibatches that a step gets from ``site.model``, before and after the forward pass."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from fedkd._utils.arrays import Int64Array
from fedkd.errors import ArgumentError
from fedkd.models.featurized import ModelInputs
from fedkd.models.modules.adapter import to_batch


@dataclass(frozen=True)
class Batch:
    """A minibatch as passed to an auxiliary loss, on the model's device.

    Attributes:
        logits: The model's outputs, shape (batch_size, num_classes).
        labels: The class indices, shape (batch_size,).
        features: The inputs of the output layer, shape (batch_size, dim). A linear bag of words
            has none, so ``dim`` is 0.
    """

    logits: Tensor
    labels: Tensor
    features: Tensor


@dataclass(frozen=True, eq=False)
class InputBatch:
    """A minibatch from ``site.model.batches``, for your own training loop.

    Pass it to ``site.model.forward``, or pass its ``inputs`` to a module yourself.

    Attributes:
        indices: The positions of its samples among those that were batched, as a NumPy array of
            shape (batch_size,). They select the matching rows of soft labels on any device.
        dataset: All of those samples, preprocessed for the model.
    """

    indices: Int64Array
    dataset: ModelInputs = field(repr=False)
    _labels: Int64Array | None = field(repr=False)
    _module: nn.Module = field(repr=False)
    _device: torch.device = field(repr=False)

    @property
    def inputs(self) -> Any:
        """A new copy of the module's argument, on its device. Usually, this is one tensor.

        Your own text module gets a list of strings. For a transformer or a bag of words, it is a
        dictionary of keyword arguments.
        """
        values: Any = self.dataset.batch(self.indices)
        if not isinstance(values, Mapping):
            return to_batch(self._module, values, "teacher")
        tensors = {name: tensor.to(self._device) for name, tensor in values.items()}
        return next(iter(tensors.values())) if len(tensors) == 1 else tensors

    @property
    def labels(self) -> Tensor:
        """The class indices of private samples, on the model's device, shape (batch_size,)."""
        if self._labels is None:
            hint = "Select the rows of your own targets with `batch.indices`."
            raise ArgumentError("Only the private samples have $key.", key="labels", hint=hint)
        return torch.from_numpy(self._labels[self.indices]).to(self._device)
