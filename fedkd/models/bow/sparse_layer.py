"""An embedding bag trained with sparse, normalized SGD updates.

AdamW updates every weight at every step, which took 90% of bag-of-words training time. This layer
only updates the rows that a batch uses. With sparse inputs X and output gradient G::

    W ← W − η Xᵀ G / r,    b ← b − 0.01 η Σ G / r,    r² = running mean of ‖G‖²

As in AdamW, the update is invariant to the scale of the loss. The bias is updated as if it came
from a constant feature of 0.1.
"""

import math
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array, Int32Array, check_indices, check_shape
from fedkd._utils.jit import jit_compile

BIAS_FEATURE = 0.1
_compile_once = cache(jit_compile)  # on first use, so that inference does not import Numba


@dataclass
class _SGDState:
    """Optimizer state, kept separate because setting ``nn.Module`` attributes is slow."""

    bags: tuple[Tensor, Tensor, Tensor] | None = None
    sums: Tensor | None = None
    squares: float = 0.0  # Σ ‖G‖² over all steps
    steps: int = 0


class SparseEmbeddingBag(nn.Module):
    """A weighted embedding bag with a bias, whose parameters are updated by :meth:`sgd_step`."""

    def __init__(self, num_embeddings: int, embedding_dim: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_embeddings, embedding_dim), requires_grad=False)
        self.bias = nn.Parameter(torch.zeros(embedding_dim), requires_grad=False)
        self.reset_state()

    def reset_state(self) -> None:
        """Reset the optimizer state before a new training run."""
        self.sgd_state = _SGDState()

    def sum_bags(self, columns: Tensor, values: Tensor, offsets: Tensor) -> Tensor:
        """Return each bag's weighted embedding sum plus the bias, shape (num_bags, embedding_dim).

        Args:
            columns: Concatenated int32 feature indices of all bags, shape (num_nonzeros,).
            values: The corresponding float32 feature values, shape (num_nonzeros,).
            offsets: The int32 start position of each bag in ``columns``, shape (num_bags,).
        """
        sums = F.embedding_bag(
            columns, self.weight, offsets, mode="sum", per_sample_weights=values
        ).add_(self.bias)
        if torch.is_grad_enabled():
            self.sgd_state.bags = columns, values, offsets
            self.sgd_state.sums = sums.requires_grad_()
        return sums

    def sgd_step(self, learning_rate: float, weight_decay: float, normalize: bool = True) -> None:
        """Scale all weights by ``1 - weight_decay``, then update the rows of the last batch."""
        state = self.sgd_state
        if state.sums is None or state.sums.grad is None or state.bags is None:
            return
        gradient = state.sums.grad.contiguous()
        state.squares += float(torch.linalg.vector_norm(gradient)) ** 2
        state.steps += 1
        if weight_decay:
            self.weight.mul_(1 - weight_decay)
        if state.squares:
            scale = learning_rate / math.sqrt(state.squares / state.steps if normalize else 1)
            bags = self._validate(state.bags)
            check_shape("gradient", gradient.shape, (len(bags[2]), len(self.bias)))
            step = np.float32(scale)
            _compile_once(_subtract_product)(self.weight.numpy(), bags, gradient.numpy(), step)
            self.bias.sub_(gradient.sum(dim=0), alpha=BIAS_FEATURE**2 * scale)
        state.bags = state.sums = None

    def _validate(
        self, bags: tuple[Tensor, Tensor, Tensor]
    ) -> tuple[Int32Array, Float32Array, Int32Array]:
        """Convert sparse inputs to arrays that the compiled kernels can index safely."""
        columns, values, offsets = (tensor.numpy() for tensor in bags)
        check_shape("bias", self.bias.shape, (self.weight.shape[1],))
        check_shape("values", values.shape, columns.shape)
        check_indices("columns", columns, len(self.weight))
        check_indices("offsets", offsets, len(columns) + 1)
        return columns, values, offsets


def _subtract_product(
    weight: Float32Array,
    bags: tuple[Int32Array, Float32Array, Int32Array],
    gradient: Float32Array,
    scale: np.float32,
) -> None:
    """Subtract ``scale * bags.T @ gradient`` from ``weight`` in place."""
    columns, values, offsets = bags
    for bag in range(len(offsets)):
        end = offsets[bag + 1] if bag + 1 < len(offsets) else len(columns)
        for entry in range(offsets[bag], end):
            row = weight[columns[entry]]
            factor = scale * values[entry]
            for k in range(len(row)):
                row[k] -= factor * gradient[bag, k]
