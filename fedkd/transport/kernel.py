"""The Gibbs kernel exp(−C/ε) of a ground cost, precomputed for Sinkhorn (Cuturi, 2013)."""

from dataclasses import dataclass, field
from functools import cached_property

import torch
from torch import Tensor
from torch.nn import functional

from fedkd._utils.arrays import FloatArray
from fedkd.errors import ArgumentError

# Limits on max(C)/ε. Scalings reach exp(±max(C)/ε) and are multiplied, so they need headroom.
RANGE_FLOAT32 = 60.0
RANGE_FLOAT64 = 300.0
MIN_FLOAT32_TOLERANCE = 1e-5
VECTOR_BYTES = 64


@dataclass(frozen=True)
class PackedKernel:
    """A Gibbs kernel G in the compiled solver's layout: K − I with K = G D⁻¹ and D = diag(G).

    Rows are padded to ``width`` elements, a multiple of the 64-byte SIMD vector.

    Attributes:
        entries: Zero-padded K − I, flattened from shape (num_panels, num_classes, num_lanes).
        transposed: The transpose of K − I in the same layout.
        padding: Mask that is 1 for padding and 0 for classes, shape (width,).
        log_diagonal: Zero-padded log D, shape (width,).
        mean_entry: Mean off-diagonal entry of K.
    """

    entries: Tensor
    transposed: Tensor
    padding: Tensor
    log_diagonal: Tensor
    mean_entry: float

    @cached_property
    def arrays(self) -> tuple[FloatArray, ...]:
        """The packed Gibbs kernel's tensors as NumPy arrays, for the Numba solver."""
        tensors = (self.entries, self.transposed, self.padding, self.log_diagonal)
        return tuple(tensor.numpy() for tensor in tensors)


@dataclass(frozen=True)
class GibbsKernel:
    """A ground cost, its entropic regularization and the kernel exp(−C/ε).

    Attributes:
        cost: Ground cost C, float64, shape (num_classes, num_classes).
        epsilon: Regularization ε, in units of the cost.
        kernel32: The kernel in float32, or None if ε is too small for that dtype.
        kernel64: The kernel in float64, or None if ε is too small for that dtype.
    """

    cost: Tensor
    epsilon: float
    kernel32: Tensor | None
    kernel64: Tensor | None
    _packed: dict[torch.dtype, PackedKernel] = field(default_factory=dict, init=False, repr=False)

    def kernel(self, dtype: torch.dtype, tolerance: float) -> Tensor | None:
        """Return exp(−C/ε) in the lowest sufficient precision, or None to use the log domain."""
        coarse = dtype == torch.float32 and tolerance >= MIN_FLOAT32_TOLERANCE
        return self.kernel32 if coarse and self.kernel32 is not None else self.kernel64

    def packed(self, like: Tensor) -> PackedKernel:
        """Return the Gibbs kernel packed for compiled Sinkhorn.

        Args:
            like: A tensor of any shape with the desired dtype, float32 or float64.
        """
        if like.dtype not in self._packed:
            kernel = self.kernel32 if like.dtype == torch.float32 else self.kernel64
            self._packed[like.dtype] = _pack(kernel)
        return self._packed[like.dtype]


def gibbs_kernel(cost: Tensor, epsilon: float) -> GibbsKernel:
    """Precompute the Gibbs kernel exp(−C/ε) of a ground cost.

    Args:
        cost: Ground cost C, shape (num_classes, num_classes).
        epsilon: Entropic regularization ε, in units of the cost.

    Raises:
        ValueError: Unless ``cost`` is a finite, non-negative square matrix and ``epsilon`` > 0.
    """
    if cost.dim() != 2 or cost.shape[0] != cost.shape[1] or not cost.numel():
        shape = tuple(cost.shape)
        raise ArgumentError("$key must be square, got $value.", key="cost.shape", value=shape)
    if not bool(torch.isfinite(cost).all()) or float(cost.min()) < 0:
        raise ArgumentError("$key must be finite and non-negative.", key="cost")
    if not 0 < epsilon < float("inf"):
        raise ArgumentError("$key must be in (0, inf), got $value.", key="epsilon", value=epsilon)
    cost64 = cost.detach().double()
    max_exponent = float(cost64.max()) / epsilon
    double = torch.exp(-cost64 / epsilon) if max_exponent <= RANGE_FLOAT64 else None
    single = double.float() if double is not None and max_exponent <= RANGE_FLOAT32 else None
    return GibbsKernel(cost64, float(epsilon), single, double)


def _pack(kernel: Tensor | None) -> PackedKernel:
    assert kernel is not None
    num_classes = len(kernel)
    num_lanes = VECTOR_BYTES // kernel.element_size()
    diagonal = kernel.diagonal()
    off_diagonal = kernel / diagonal - torch.eye(num_classes, dtype=kernel.dtype)
    pad = (0, -num_classes % num_lanes)
    return PackedKernel(
        entries=_panels(off_diagonal, num_lanes),
        transposed=_panels(off_diagonal.T, num_lanes),
        padding=functional.pad(torch.zeros_like(diagonal), pad, value=1.0),
        log_diagonal=functional.pad(diagonal.log(), pad),
        mean_entry=float(off_diagonal.sum()) / max(1, num_classes * (num_classes - 1)),
    )


def _panels(matrix: Tensor, num_lanes: int) -> Tensor:
    """Pack a Sinkhorn kernel matrix into contiguous column blocks, each one SIMD vector wide."""
    num_classes = len(matrix)
    padded = functional.pad(matrix, (0, -num_classes % num_lanes))
    return padded.view(num_classes, -1, num_lanes).transpose(0, 1).reshape(-1).contiguous()
