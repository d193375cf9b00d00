"""Wasserstein distillation of neural topic models (Adhya and Sanyal, ECIR 2023)."""

import math
from itertools import zip_longest

from torch import Tensor, nn

from fedkd._utils.arrays import check_shape
from fedkd.losses._inputs import (
    Reduction,
    TensorLike,
    as_float,
    as_targets,
    broadcast,
    check_non_negative,
    check_positive,
    reduce,
    should_check,
)
from fedkd.losses.kd import soften, tempered_cross_entropy


def topic_distillation_loss(
    logits: Tensor,
    targets: TensorLike,
    *,
    mean: Tensor,
    std: Tensor,
    teacher_mean: TensorLike,
    teacher_std: TensorLike,
    temperature: float = 1.0,
    latent_weight: float = 1.0,
    reduction: Reduction = "mean",
    validate_args: bool = True,
) -> Tensor:
    """Compute the distillation loss λ W₂² + τ² CE of a variational topic model.

    W₂² is :func:`gaussian_w2` between the posteriors, and CE is the cross-entropy between the word
    distributions at temperature τ. Adhya and Sanyal (ECIR 2023) train on (1 − α) times the negative
    ELBO plus α times this loss.

    Args:
        logits: The student decoder's word logits, shape (..., vocab_size).
        targets: The teacher's word probabilities at temperature 1, broadcastable to ``logits``.
        mean: The student's posterior means, shape (..., num_topics).
        std: The student's posterior standard deviations (not log variances), of the same shape.
        teacher_mean: The teacher's posterior means, broadcastable to ``mean``.
        teacher_std: The teacher's posterior standard deviations.
        temperature: Softmax temperature τ, applied to both the student and the teacher.
        latent_weight: Weight λ of the posterior term, 1 in the paper.
        reduction: ``mean`` or ``sum`` over documents, or ``none`` for losses of shape (...).
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Raises:
        ValueError: If shapes mismatch, an input is not finite, targets are not probabilities or a
            standard deviation is negative.

    Example:
        >>> import torch
        >>> zero, one = torch.zeros(1, 2), torch.ones(1, 2)
        >>> topic_distillation_loss(
        ...     zero, [0.9, 0.1], mean=zero, std=one, teacher_mean=one, teacher_std=one
        ... )
        tensor(2.6931)
    """
    check_positive(temperature=temperature)
    check_non_negative(latent_weight=latent_weight)
    check = should_check(logits, validate_args)
    logits = as_float("logits", logits, check=check)
    mean = as_float("mean", mean, check=check)
    check_shape("mean", mean.shape, (*logits.shape[:-1], mean.shape[-1]))
    probs = broadcast("targets", as_targets(targets, logits, check=check), logits.shape)
    soft = soften(probs, temperature)
    others = _gaussian_parameters(
        mean, check, std=std, teacher_mean=teacher_mean, teacher_std=teacher_std
    )
    std, *teacher = (broadcast(key, tensor, mean.shape) for key, tensor in others.items())
    distance = squared_w2(mean, std, *(tensor.detach() for tensor in teacher))
    words = tempered_cross_entropy(logits, soft, temperature, "none")
    return reduce(temperature**2 * words + latent_weight * distance, reduction)


class TopicDistillationLoss(nn.Module):
    """The module form of :func:`topic_distillation_loss`.

    Args:
        temperature: Softmax temperature τ, applied to both the student and the teacher.
        latent_weight: Weight λ of the posterior term, 1 in the paper.
        reduction: ``mean`` or ``sum`` over documents, or ``none``.
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Example:
        >>> import torch
        >>> zero, one = torch.zeros(1, 2), torch.ones(1, 2)
        >>> loss = TopicDistillationLoss()
        >>> loss(zero, [0.9, 0.1], mean=zero, std=one, teacher_mean=one, teacher_std=one)
        tensor(2.6931)
    """

    def __init__(
        self,
        *,
        temperature: float = 1.0,
        latent_weight: float = 1.0,
        reduction: Reduction = "mean",
        validate_args: bool = True,
    ) -> None:
        super().__init__()
        self.temperature = temperature
        self.latent_weight = latent_weight
        self.reduction = reduction
        self.validate_args = validate_args

    def forward(
        self,
        logits: Tensor,
        targets: TensorLike,
        *,
        mean: Tensor,
        std: Tensor,
        teacher_mean: TensorLike,
        teacher_std: TensorLike,
    ) -> Tensor:
        """Compute the loss of a batch of documents.

        Args:
            logits: The student decoder's word logits, shape (..., vocab_size).
            targets: The teacher's word probabilities, broadcastable to ``logits``.
            mean: The student's posterior means, shape (..., num_topics).
            std: The student's posterior standard deviations, of the same shape.
            teacher_mean: The teacher's posterior means, broadcastable to ``mean``.
            teacher_std: The teacher's posterior standard deviations.
        """
        return topic_distillation_loss(
            logits,
            targets,
            mean=mean,
            std=std,
            teacher_mean=teacher_mean,
            teacher_std=teacher_std,
            temperature=self.temperature,
            latent_weight=self.latent_weight,
            reduction=self.reduction,
            validate_args=self.validate_args,
        )


def gaussian_w2(
    mean: Tensor,
    std: TensorLike,
    other_mean: TensorLike,
    other_std: TensorLike,
    *,
    reduction: Reduction = "none",
    validate_args: bool = True,
) -> Tensor:
    """Compute the squared 2-Wasserstein distance ‖μ − μ′‖² + ‖σ − σ′‖² between diagonal Gaussians.

    The arguments broadcast against each other and all receive gradients (Givens and Shortt, 1984).

    Args:
        mean: Means μ, shape (..., dim).
        std: Standard deviations σ.
        other_mean: Means μ′.
        other_std: Standard deviations σ′.
        reduction: ``none`` for distances of shape (...), or their ``mean`` or ``sum``.
        validate_args: Whether to check the values of tensors, which waits for their GPU.

    Raises:
        ValueError: If shapes mismatch, an input is not finite or a standard deviation is negative.

    Example:
        >>> import torch
        >>> gaussian_w2(torch.zeros(2), 1.0, [3.0, 4.0], 2.0)
        tensor(27.)
    """
    check = should_check(mean, validate_args)
    mean = as_float("mean", mean, check=check)
    others = _gaussian_parameters(mean, check, std=std, other_mean=other_mean, other_std=other_std)
    return reduce(squared_w2(mean, *others.values()), reduction)


def squared_w2(mean: Tensor, std: Tensor, other_mean: Tensor, other_std: Tensor) -> Tensor:
    """Compute :func:`gaussian_w2` without validation.

    Args:
        mean: Means of diagonal Gaussians, shape (..., dim).
        std: Their standard deviations, with the same shape.
        other_mean: Means of the other Gaussians, with the same shape.
        other_std: Their standard deviations, with the same shape.
    """
    return ((mean - other_mean) ** 2).sum(dim=-1) + ((std - other_std) ** 2).sum(dim=-1)


def _gaussian_parameters(mean: Tensor, check: bool, **others: TensorLike) -> dict[str, Tensor]:
    """Validate the means and standard deviations of Gaussian posteriors, and broadcast them."""
    shape = tuple(mean.shape)
    tensors = {}
    for key, value in others.items():
        minimum = 0 if key.endswith("std") else -math.inf
        tensor = as_float(key, value, check=check, minimum=minimum).to(mean)
        sizes = zip_longest(shape[::-1], tuple(tensor.shape)[::-1], fillvalue=1)
        shape = tuple(new if old == 1 else old for old, new in sizes)[::-1]
        tensors[key] = broadcast(key, tensor, shape)
    return tensors
