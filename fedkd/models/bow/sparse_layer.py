"""A layer with a row of weights for each n-gram, of which a batch reads few and moves no others.

AdamW moves every weight at every step, which was 90 % of the time of training a bag of words. Here
the gradient G of a batch's sums (bags, width) is kept, and gradient descent subtracts from the rows
that were read::

    W ← W − η Xᵀ G / r,    b ← b − 0.01 η Σ G / r,    r² = the mean of ‖G‖² over the steps so far

with X the bags. The other rows have no gradient and are owed nothing. The scale of the loss cancels
out, as it does in AdamW. The bias is that of a column which is 0.1 in every bag.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd._utils.arrays import Float32Array, Int32Array, check_indices, check_shape
from fedkd._utils.jit import jit_compile

CONSTANT = 0.1


@dataclass
class _Descent:
    """How far a training has come: no module, whose attributes take longer to set than to use.

    Attributes:
        bags: those that the last sums were made of, as of :meth:`SparseEmbeddingBag.sums`.
        sums: the last ones, with their gradient.
        squares: Σ ‖G‖² over the steps so far.
        steps: how many there were.
    """

    bags: tuple[Tensor, Tensor, Tensor] | None = None
    sums: Tensor | None = None
    squares: float = 0.0
    steps: int = 0


class SparseEmbeddingBag(nn.Module):
    """Sums of weight rows, one for each bag, plus a bias; it is trained by :meth:`descend`.

    Attributes:
        weight: (columns, width) float32; autograd does not see it.
        bias: (width,) float32, likewise.
    """

    def __init__(self, num_embeddings: int, embedding_dim: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(num_embeddings, embedding_dim), requires_grad=False)
        self.bias = nn.Parameter(torch.zeros(embedding_dim), requires_grad=False)
        self.reset_state()

    def reset_state(self) -> None:
        """Forget the gradients of an earlier training."""
        self._descent = _Descent()

    def sum_bags(self, columns: Tensor, values: Tensor, begins: Tensor) -> Tensor:
        """Return Σ value · row + bias of each bag, (bags, width) float32.

        Args:
            columns: where the nonzero values of all bags stand, (nonzeros,) int32.
            values: those values, (nonzeros,) float32.
            begins: where each bag begins among them, (bags,) int32.
        """
        sums = F.embedding_bag(
            columns, self.weight, begins, mode="sum", per_sample_weights=values
        ).add_(self.bias)
        if torch.is_grad_enabled():
            self._descent.bags = columns, values, begins
            self._descent.sums = sums.requires_grad_()
        return sums

    def sgd_step(self, learning_rate: float, weight_decay: float) -> None:
        """Move the rows that the last sums were made of against the gradient of these.

        Args:
            learning_rate: η, how far the table moves, about.
            weight_decay: what share of every weight is taken away first.
        """
        so_far = self._descent
        if so_far.sums is None or so_far.sums.grad is None or so_far.bags is None:
            return
        gradient = so_far.sums.grad.contiguous()
        so_far.squares += float(torch.linalg.vector_norm(gradient)) ** 2
        so_far.steps += 1
        if weight_decay:
            self.weight.mul_(1 - weight_decay)
        if so_far.squares:
            scale = learning_rate / math.sqrt(so_far.squares / so_far.steps)
            bags = self._validate(so_far.bags)
            check_shape("gradient", gradient.shape, (len(bags[2]), len(self.bias)))
            step = np.float32(scale)
            _subtract_product(self.weight.numpy(), bags, gradient.numpy(), step)
            self.bias.sub_(gradient.sum(dim=0), alpha=CONSTANT**2 * scale)
        so_far.bags = so_far.sums = None

    def _validate(
        self, bags: tuple[Tensor, Tensor, Tensor]
    ) -> tuple[Int32Array, Float32Array, Int32Array]:
        """Convert sparse inputs to arrays that the compiled kernels can index safely."""
        columns, values, begins = (tensor.numpy() for tensor in bags)
        check_shape("bias", self.bias.shape, (self.weight.shape[1],))
        check_shape("values", values.shape, columns.shape)
        check_indices("columns", columns, len(self.weight))
        check_indices("begins", begins, len(columns) + 1)
        return columns, values, begins


@jit_compile
def _subtract_product(
    weight: Float32Array,
    bags: tuple[Int32Array, Float32Array, Int32Array],
    gradient: Float32Array,
    scale: np.float32,
) -> None:
    """Subtract ``scale`` · Xᵀ G from the weights in place; X are the bags."""
    columns, values, begins = bags
    for bag in range(len(begins)):
        end = begins[bag + 1] if bag + 1 < len(begins) else len(columns)
        for entry in range(begins[bag], end):
            row, share = weight[columns[entry]], scale * values[entry]
            for k in range(len(row)):
                row[k] -= share * gradient[bag, k]
