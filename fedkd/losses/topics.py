"""Wasserstein distillation of neural topic models (Adhya and Sanyal, ECIR 2023)."""

from __future__ import annotations

from contextlib import suppress

import numpy as np
from torch import Tensor

from fedkd._utils.arrays import check_shape
from fedkd.losses._inputs import (
    Reduction,
    TensorLike,
    as_float,
    as_targets,
    broadcast,
    check_positive,
    reduce,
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
) -> Tensor:
    """Compute the distillation loss λ W₂² + τ² CE of a variational topic model.

    W₂² is :func:`gaussian_w2` between the posteriors, and CE is the cross-entropy between the word
    distributions at temperature τ. Adhya and Sanyal (ECIR 2023) train on (1 − α) times the negative
    ELBO plus α times this loss.

    Args:
        logits: The student decoder's word logits, shape (..., vocab_size).
        targets: The teacher's word probabilities at temperature 1, broadcastable to ``logits``.
        mean: The student's posterior means, shape (..., num_topics).
        std: The student's posterior standard deviations (not log variances).
        teacher_mean: The teacher's posterior means, broadcastable to ``mean``.
        teacher_std: The teacher's posterior standard deviations.
        temperature: Softmax temperature τ, applied to both the student and the teacher.
        latent_weight: Weight λ of the posterior term, 1 in the paper.
        reduction: ``mean`` or ``sum`` over documents, or ``none`` for losses of shape (...).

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
    as_float("latent_weight", latent_weight, minimum=0)
    logits, mean = as_float("logits", logits), as_float("mean", mean)
    check_shape("mean", mean.shape, (*logits.shape[:-1], mean.shape[-1]))
    soft = soften(broadcast("targets", as_targets(targets, logits), logits.shape), temperature)
    others = _gaussian_parameters(mean, std=std, teacher_mean=teacher_mean, teacher_std=teacher_std)
    std, *teacher = (broadcast(key, tensor, mean.shape) for key, tensor in others.items())
    distance = squared_w2(mean, std, *(tensor.detach() for tensor in teacher))
    words = tempered_cross_entropy(logits, soft, temperature, "none")
    return reduce(temperature**2 * words + latent_weight * distance, reduction)


def gaussian_w2(
    mean: Tensor,
    std: TensorLike,
    other_mean: TensorLike,
    other_std: TensorLike,
    *,
    reduction: Reduction = "none",
) -> Tensor:
    """Compute the squared 2-Wasserstein distance ‖μ − μ′‖² + ‖σ − σ′‖² between diagonal Gaussians.

    The arguments broadcast against each other and all receive gradients (Givens and Shortt, 1984).

    Args:
        mean: Means μ, shape (..., dim).
        std: Standard deviations σ.
        other_mean: Means μ′.
        other_std: Standard deviations σ′.
        reduction: ``none`` for distances of shape (...), or their ``mean`` or ``sum``.

    Raises:
        ValueError: If shapes mismatch, an input is not finite or a standard deviation is negative.

    Example:
        >>> import torch
        >>> gaussian_w2(torch.zeros(2), 1.0, [3.0, 4.0], 2.0)
        tensor(27.)
    """
    mean = as_float("mean", mean)
    others = _gaussian_parameters(mean, std=std, other_mean=other_mean, other_std=other_std)
    return reduce(squared_w2(mean, *others.values()), reduction)


def squared_w2(mean: Tensor, std: Tensor, other_mean: Tensor, other_std: Tensor) -> Tensor:
    """Compute :func:`gaussian_w2` without validation."""
    return ((mean - other_mean) ** 2).sum(dim=-1) + ((std - other_std) ** 2).sum(dim=-1)


def _gaussian_parameters(mean: Tensor, **others: TensorLike) -> dict[str, Tensor]:
    """Validate the means and standard deviations of Gaussian posteriors, and broadcast them."""
    shape, tensors = tuple(mean.shape), {}
    for key, value in others.items():
        tensor = as_float(key, value, minimum=0 if key.endswith("std") else -np.inf).to(mean)
        with suppress(ValueError):  # reported by `broadcast`
            shape = np.broadcast_shapes(shape, tensor.shape)
        tensors[key] = broadcast(key, tensor, shape)
    return tensors
