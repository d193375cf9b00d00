"""Run untrusted weights so that a sample's outputs are bitwise independent of the other samples.

BLAS rounds a row of a product differently depending on the batch size and on the row's position.
Weights can amplify that until it decides the prediction. Removing one record, which moves all later
ones, would then change all of their terms in a sum, and no clipping would bound the sensitivity.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import scipy
import torch
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode


class RowwiseLinear(TorchFunctionMode):
    """A context in which linear layers add each row's terms in the order of its columns.

    It applies to float32 inputs of shape (batch_size, dim) on the CPU. Gradients reach the inputs
    in the same way, but not the weights.

    Example:
        >>> layer, rows = torch.nn.Linear(13, 2), torch.randn(8, 13)
        >>> with RowwiseLinear():
        ...     torch.equal(layer(rows)[1:], layer(rows[1:].clone()))
        True
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: object,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        return (_linear if func is F.linear else func)(*args, **(kwargs or {}))


def _linear(rows: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    if not (rows.ndim == 2 and rows.is_cpu and rows.dtype == weight.dtype == torch.float32):
        return F.linear(rows, weight, bias)
    product: Tensor = _RowwiseProduct.apply(rows, weight.detach().T)
    return product + (0 if bias is None else bias)


class _RowwiseProduct(torch.autograd.Function):
    """``rows @ matrix`` for a constant matrix."""

    @staticmethod
    def forward(ctx: Any, rows: Tensor, matrix: Tensor) -> Tensor:
        ctx.matrix = matrix
        return _multiply(rows, matrix)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return _multiply(gradient, ctx.matrix.T), None


def _multiply(rows: Tensor, matrix: Tensor) -> Tensor:
    # SciPy's sparse product has that order. Zeros are stored, so that they take the same time.
    count, dim = rows.shape
    columns = np.tile(np.arange(dim), count)
    entries = rows.detach().numpy().ravel(), columns, dim * np.arange(count + 1)
    return torch.from_numpy(scipy.sparse.csr_array(entries, (count, dim)) @ matrix.numpy())
