"""The Gibbs kernel exp(−C/ε) of a ground cost, prepared once for many solves (Cuturi 2013)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor
from torch.nn import functional

from fedkd._utils.arrays import FloatArray
from fedkd.errors import expected

# Scalings u, v reach exp(±max C/ε) and meet in products, so each dtype holds part of its range.
RANGE_FLOAT32 = 60.0
RANGE_FLOAT64 = 300.0
MIN_FLOAT32_TOLERANCE = 1e-5
VECTOR_BYTES = 64


@dataclass(frozen=True)
class PackedKernel:
    """A kernel G as the compiled solver reads it: K − I with K = G D⁻¹, D the diagonal of G.

    Rows of labels are padded to whole vectors of 64 bytes.

    Attributes:
        entries: K − I in panels (columns / VECTOR, labels, VECTOR), flat; padding is 0.
        transposed: the same of its transpose.
        padding: 1 where a row is padding and 0 for labels, (width,).
        log_diagonal: log D, 0 in the padding, (width,).
        mean_entry: mean of K's entries off the diagonal.
    """

    entries: Tensor
    transposed: Tensor
    padding: Tensor
    log_diagonal: Tensor
    mean_entry: float

    @cached_property
    def arrays(self) -> tuple[FloatArray, ...]:
        """The tensors as arrays, in order."""
        tensors = (self.entries, self.transposed, self.padding, self.log_diagonal)
        return tuple(tensor.numpy() for tensor in tensors)


@dataclass(frozen=True)
class GibbsKernel:
    """A ground cost with its regularization, and exp(−C/ε) in the dtypes that can hold it.

    Attributes:
        cost: C, (labels, labels) float64.
        epsilon: ε, in the unit of the cost.
        kernel32: the kernel in float32; None where it would leave its range.
        kernel64: the kernel in float64; likewise.
    """

    cost: Tensor
    epsilon: float
    kernel32: Tensor | None
    kernel64: Tensor | None

    def kernel(self, dtype: torch.dtype, tolerance: float) -> Tensor | None:
        """Return the cheapest kernel that is accurate enough; None asks for the log domain."""
        coarse = dtype == torch.float32 and tolerance >= MIN_FLOAT32_TOLERANCE
        return self.kernel32 if coarse and self.kernel32 is not None else self.kernel64

    def packed(self, like: Tensor) -> PackedKernel:
        """Return the kernel as the compiled solver reads it, in the dtype of ``like``."""
        return self._packed_single if like.dtype == torch.float32 else self._packed_double

    @cached_property
    def _packed_single(self) -> PackedKernel:
        return _pack(self.kernel32)

    @cached_property
    def _packed_double(self) -> PackedKernel:
        return _pack(self.kernel64)


def gibbs_kernel(cost: Tensor, epsilon: float) -> GibbsKernel:
    """Prepare a ground cost for many solves.

    Args:
        cost: (labels, labels), finite and non-negative.
        epsilon: regularization > 0, in the unit of the cost.

    Raises:
        ValueError: the cost or ε is not like that.
    """
    if cost.dim() != 2 or cost.shape[0] != cost.shape[1] or not cost.numel():
        raise ValueError(
            expected("cost.shape", tuple(cost.shape), "be (labels, labels)", "a square matrix")
        )
    if not bool(torch.isfinite(cost).all()) or float(cost.min()) < 0:
        raise ValueError(
            "Expected cost to be finite and non-negative. Try a cost from build_label_space()."
        )
    if not 0 < epsilon < float("inf"):
        raise ValueError(expected("epsilon", epsilon, "be > 0", "0.05 times the largest cost"))
    exact = cost.detach().double()
    steepness = float(exact.max()) / epsilon
    double = torch.exp(-exact / epsilon) if steepness <= RANGE_FLOAT64 else None
    single = double.float() if double is not None and steepness <= RANGE_FLOAT32 else None
    return GibbsKernel(exact, float(epsilon), single, double)


def _pack(kernel: Tensor | None) -> PackedKernel:
    assert kernel is not None
    labels, vector = len(kernel), VECTOR_BYTES // kernel.element_size()
    diagonal = kernel.diagonal()
    rest = kernel / diagonal - torch.eye(labels, dtype=kernel.dtype)
    missing = (0, -labels % vector)
    return PackedKernel(
        entries=_panels(rest, vector),
        transposed=_panels(rest.T, vector),
        padding=functional.pad(torch.zeros_like(diagonal), missing, value=1.0),
        log_diagonal=functional.pad(diagonal.log(), missing),
        mean_entry=float(rest.sum()) / max(1, labels * (labels - 1)),
    )


def _panels(matrix: Tensor, vector: int) -> Tensor:
    """Return the columns in panels one vector wide, each of which is read from top to bottom."""
    labels = len(matrix)
    padded = functional.pad(matrix, (0, -labels % vector))
    return padded.view(labels, -1, vector).transpose(0, 1).reshape(-1).contiguous()
