"""Classifiers that train a head on frozen features, such as embeddings or encoded table rows."""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, Self

import numpy as np
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array, Int64Array
from fedkd.data.types.embedded import Embedded
from fedkd.models.featurized import LazyRows, VectorInputs
from fedkd.models.shallow import DenseNetwork


class Head(nn.Module):
    """A linear classifier, or a ReLU network with the nonzero ``hidden_sizes``.

    The output layer is initialized last, so the hidden layers do not depend on its size.

    Args:
        dim: Number of input features.
        hidden_sizes: Widths of the hidden layers. Zeros are skipped.
        num_classes: Number of output logits.
        layer_norm: Whether to normalize inputs, so that one learning rate works for every encoder.
    """

    def __init__(
        self, dim: int, hidden_sizes: Sequence[int], num_classes: int, *, layer_norm: bool = True
    ) -> None:
        super().__init__()
        self.hidden_sizes = tuple(hidden_sizes)
        self.layer_norm = layer_norm
        sizes = (dim, *filter(None, hidden_sizes))
        layers = [layer for a, b in pairwise(sizes) for layer in (nn.Linear(a, b), nn.ReLU())]
        self.hidden = nn.Sequential(*layers)
        self.out = nn.Linear(sizes[-1], num_classes)
        nn.init.zeros_(self.out.bias)
        if not layers:
            nn.init.zeros_(self.out.weight)

    def forward(self, vectors: Tensor) -> Tensor:
        """Map features, shape (batch_size, dim), to logits, shape (batch_size, num_classes)."""
        logits: Tensor = self.out(self.hidden(self.standardize(vectors)))
        return logits

    def standardize(self, vectors: Tensor) -> Tensor:
        """Map features, shape (batch_size, dim), to the first linear layer's input."""
        return F.layer_norm(vectors, vectors.shape[-1:]) if self.layer_norm else vectors


@dataclass(frozen=True)
class FeatureClassifier(ABC):
    """A trainable head, which runs on the CPU, on features that never depend on private data."""

    module: Head

    @property
    def num_classes(self) -> int:
        """Number of output logits."""
        return self.module.out.out_features

    @abstractmethod
    def embed(self, samples: Any) -> Float32Array | LazyRows:
        """Return the frozen features of the samples, shape (num_samples, dim)."""

    def featurize(self, samples: Any, /) -> VectorInputs:
        """Compute the frozen features once, for all epochs. Synthetic ones are used as they are."""
        if isinstance(samples, Embedded):
            return VectorInputs(samples.vectors)
        return VectorInputs(self.embed(samples))

    def standardized(self, queries: Any, private: Any) -> tuple[Self, VectorInputs]:
        """Apply the head's fixed first stage once, instead of in every batch.

        Returns:
            A classifier that shares the layers but skips that stage, and its inputs for the
            ``queries`` and then the ``private`` samples.
        """
        layers = copy(self.module)
        vars(layers)["standardize"] = nn.Identity().forward
        values = np.concatenate([self._standardize_queries(queries), self._standardize(private)])
        return replace(self, module=layers), VectorInputs(values)

    def _standardize(self, samples: Any) -> Float32Array:
        batch = self.featurize(samples).batch(np.arange(len(samples)))
        return self.module.standardize(**batch).numpy()

    def _standardize_queries(self, queries: Any) -> Float32Array:
        """A subclass may keep the result, which is public and the same for all clients."""
        return self._standardize(queries)

    def logits(self, inputs: VectorInputs, indices: Int64Array) -> Tensor:
        """Return the logits of the samples at ``indices``, shape (batch_size, num_classes).

        Args:
            inputs: Output of :meth:`featurize`.
            indices: The batch, as indices into ``inputs``, shape (batch_size,).
        """
        logits: Tensor = self.module(**inputs.batch(indices))
        return logits

    def as_dense(self) -> DenseNetwork:
        """Return the head for training with DP-SGD."""
        head = self.module
        layers = nn.Sequential(*head.hidden, head.out)
        return DenseNetwork(layers, lambda x, rows: head.standardize(**x.batch(rows)))
