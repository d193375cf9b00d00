"""Knowledge distillation with a softmax temperature (Hinton et al., 2015)."""

import torch
from torch import Tensor, nn

from fedkd.losses._inputs import (
    Reduction,
    TensorLike,
    as_float,
    as_targets,
    broadcast,
    check_positive,
    reduce,
    should_check,
)


def kd_loss(
    logits: Tensor,
    targets: TensorLike,
    *,
    temperature: float = 1.0,
    reduction: Reduction = "mean",
    validate_args: bool = True,
) -> Tensor:
    """Compute the distillation loss τ² KL(p^τ ‖ softmax(logits / τ)).

    p^τ = softmax(log p / τ) is the softened teacher prediction (Hinton et al., 2015, section 2).

    Args:
        logits: Student outputs, shape (..., num_classes).
        targets: Teacher probabilities p at temperature 1, broadcastable to ``logits``, or integer
            class indices, shape (...).
        temperature: Softmax temperature τ, applied to both the student and the teacher.
        reduction: ``mean`` or ``sum`` over samples, or ``none`` for losses of shape (...).
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Raises:
        ValueError: If shapes mismatch, logits are not finite or targets are not probabilities.

    Example:
        >>> kd_loss(torch.zeros(1, 2), [[0.9, 0.1]], temperature=2)
        tensor(0.5232)
    """
    check_positive(temperature=temperature)
    check = should_check(logits, validate_args)
    logits = as_float("logits", logits, check=check)
    probs = broadcast("targets", as_targets(targets, logits, check=check), logits.shape)
    soft = soften(probs, temperature)
    losses = tempered_cross_entropy(logits, soft, temperature, "none") - entropy(soft)
    return reduce(temperature**2 * losses, reduction)


class TemperedLoss(nn.Module):
    """The base of the loss modules that have a temperature. :class:`KDLoss` has the arguments."""

    def __init__(
        self, *, temperature: float = 1.0, reduction: Reduction = "mean", validate_args: bool = True
    ) -> None:
        super().__init__()
        self.temperature = temperature
        self.reduction = reduction
        self.validate_args = validate_args


class KDLoss(TemperedLoss):
    """The module form of :func:`kd_loss`.

    Args:
        temperature: Softmax temperature τ, applied to both the student and the teacher.
        reduction: ``mean`` or ``sum`` over samples, or ``none``.
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Example:
        >>> KDLoss(temperature=2)(torch.zeros(1, 2), [[0.9, 0.1]])
        tensor(0.5232)
    """

    def forward(self, logits: Tensor, targets: TensorLike) -> Tensor:
        """Compute :func:`kd_loss`.

        Args:
            logits: Student logits, shape (..., num_classes).
            targets: Teacher probabilities of the same shape, or class indices.
        """
        return kd_loss(
            logits,
            targets,
            temperature=self.temperature,
            reduction=self.reduction,
            validate_args=self.validate_args,
        )


def soften(probs: Tensor, temperature: float) -> Tensor:
    """Apply a softmax temperature to probabilities.

    Args:
        probs: Probabilities, shape (..., num_classes).
        temperature: Values above 1 flatten the distribution.
    """
    return torch.softmax(probs.log() / temperature, dim=-1)


def entropy(probs: Tensor) -> Tensor:
    """Return −Σ p log p over the last axis, with 0 log 0 = 0.

    Args:
        probs: Probabilities, shape (..., num_classes).
    """
    return -torch.xlogy(probs, probs).sum(dim=-1)


def tempered_cross_entropy(
    logits: Tensor, probs: Tensor, temperature: float, reduction: Reduction = "mean"
) -> Tensor:
    """Return the cross-entropy of softmax(logits / τ) to softened targets, without validation.

    Args:
        logits: Student outputs, shape (..., num_classes).
        probs: Targets that are already softened, with the same shape.
        temperature: The temperature τ.
        reduction: ``mean``, ``sum``, or ``none`` for losses of shape (...).
    """
    log_probs = torch.log_softmax(logits if temperature == 1 else logits / temperature, dim=-1)
    return reduce(-(log_probs * probs.to(logits.dtype)).sum(dim=-1), reduction)
