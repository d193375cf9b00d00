"""Conversion and validation of the arguments of the public losses."""

import math
import sys
from collections.abc import Callable, Sequence
from typing import Literal

import torch
from numpy.typing import ArrayLike
from torch import Tensor

from fedkd._utils.array_checks import SUM_TOLERANCE, as_array, check_literal
from fedkd._utils.arrays import check_shape
from fedkd.errors import ArgumentError, ArgumentTypeError

type TensorLike = Tensor | ArrayLike
Reduction = Literal["mean", "sum", "none"]


def should_check(logits: object, validate_args: bool) -> bool:
    """Tell whether to check values, which compiled, transformed and meta tensors do not have."""
    if not validate_args or torch.compiler.is_compiling():
        return False
    return not (getattr(logits, "is_meta", False) or torch._C._are_functorch_transforms_active())


def eager[Function: Callable[..., object]](function: Function) -> Function:
    """Exclude a function from ``torch.compile``, without spending seconds to import a compiler."""
    if "torch._dynamo" not in sys.modules:
        return function
    disabled: Function = torch.compiler.disable(function)  # type: ignore[no-untyped-call]  # untyped in PyTorch
    return disabled


def as_tensor(key: str, value: TensorLike) -> Tensor:
    """Convert to a tensor. Arrays are copied, since they may be read-only or reversed views."""
    # Converting a list of per-teacher batches would silently swap samples and teachers.
    if isinstance(value, (list, tuple)) and any(getattr(item, "ndim", 0) for item in value):
        raise ArgumentTypeError("$key must be one array. Stack teachers along axis 1.", key=key)
    if isinstance(value, Tensor):
        return value
    if torch.compiler.is_compiling():
        return torch.as_tensor(value)
    return torch.from_numpy(as_array(key, value).copy())


def as_float(key: str, value: TensorLike, *, check: bool, minimum: float = -math.inf) -> Tensor:
    """Convert to a finite float32 or float64 tensor with at least one axis, keeping gradients.

    Args:
        key: Name of the argument in errors.
        value: Values of any shape.
        check: Whether to check the values, which waits for their GPU.
        minimum: Smallest allowed value.
    """
    tensor = as_tensor(key, value)
    tensor = tensor if tensor.dim() else tensor[None]
    result = tensor if tensor.dtype == torch.float64 else tensor.float()
    for extreme in map(float, torch.aminmax(result.detach())) if check and result.numel() else ():
        if not math.isfinite(extreme) or extreme < minimum:
            bound = "" if math.isinf(minimum) else f" and at least {minimum:g}"
            message = f"$key must be finite{bound}, but contains $value."
            raise ArgumentError(message, key=key, value=extreme)
    return result


def as_probs(key: str, value: TensorLike, like: Tensor, *, check: bool) -> Tensor:
    """Convert to detached, renormalized probabilities with the dtype and device of ``like``.

    Args:
        key: Name of the argument in errors.
        value: Probabilities, shape (..., num_classes).
        like: A tensor of any shape.
        check: Whether to check the values, which waits for their GPU.
    """
    probs = as_tensor(key, value).detach().to(like)
    total = probs.sum(dim=-1, keepdim=True)
    if check and probs.numel() and not _is_distribution(probs, total):
        message = "$key must be non-negative probabilities that sum to 1 along the last axis."
        raise ArgumentError(message, key=key, hint="If they are logits, apply a softmax.")
    return probs / total


def _is_distribution(probs: Tensor, total: Tensor) -> bool:
    lowest, low, high = torch.stack([probs.amin(), *torch.aminmax(total)]).tolist()
    return bool(lowest >= 0 and low >= 1 - SUM_TOLERANCE and high <= 1 + SUM_TOLERANCE)


def as_targets(value: TensorLike, logits: Tensor, *, check: bool) -> Tensor:
    """Convert probabilities or class indices to probabilities over the last axis of ``logits``.

    Args:
        value: Probabilities, shape (..., num_classes), or class indices, shape (...).
        logits: Student outputs, shape (..., num_classes).
        check: Whether to check the values, which waits for their GPU.
    """
    targets, num_classes = as_tensor("targets", value), logits.shape[-1]
    if not targets.is_floating_point() and targets.dim() < logits.dim():
        indices = targets.long()
        if check and ((indices < 0) | (indices >= num_classes)).any():
            message = f"Class indices in $key must be in the range [0, {num_classes})."
            raise ArgumentError(message, key="targets")
        classes = torch.arange(num_classes, device=logits.device)
        return (indices.to(logits.device)[..., None] == classes).to(logits.dtype)
    if targets.dim() == 1 and len(targets) != num_classes:
        raise ArgumentError("$key needs integer indices or one column per class.", key="targets")
    check_shape("targets", targets.shape, (*targets.shape[:-1], num_classes))
    return as_probs("targets", targets, logits, check=check)


def broadcast(key: str, tensor: Tensor, shape: Sequence[int]) -> Tensor:
    """Expand a tensor to ``shape``, naming the argument if that is impossible."""
    try:
        return tensor.expand(shape)
    except RuntimeError:
        message = f"$key must be broadcastable to {tuple(shape)}, but has shape $value."
        raise ArgumentError(message, key=key, value=tuple(tensor.shape)) from None


def check_positive(**values: float) -> None:
    """Raise ``ValueError`` unless all keyword arguments are positive and finite."""
    for key, value in values.items():
        if not 0 < value < math.inf:
            raise ArgumentError("$key must be positive, got $value.", key=key, value=value)


def check_non_negative(**values: float) -> None:
    """Raise ``ValueError`` unless all keyword arguments are non-negative and finite."""
    for key, value in values.items():
        if not 0 <= value < math.inf:
            message = "$key must be finite and at least 0, got $value."
            raise ArgumentError(message, key=key, value=value)


def reduce(losses: Tensor, reduction: Reduction) -> Tensor:
    """Reduce per-sample losses. The mean of an empty batch is 0.

    Args:
        losses: Per-sample losses of any shape.
        reduction: ``mean``, ``sum`` or ``none``.
    """
    check_literal("reduction", reduction, Reduction)
    if reduction == "none":
        return losses
    return losses.mean() if reduction == "mean" and losses.numel() else losses.sum()
