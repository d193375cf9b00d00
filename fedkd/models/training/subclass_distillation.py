"""Teacher training for subclass distillation (Müller et al., 2020, arXiv:2002.03936)."""

from __future__ import annotations

from collections.abc import Sequence
from math import log
from typing import Any

import numpy as np
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array, softmax
from fedkd.errors import ModelError
from fedkd.models.base import Classifier
from fedkd.models.featurized import ModelInputs
from fedkd.models.output_layout import OutputLayout
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.models.training.trainer import LossFunction, hard_label_loss, predict_proba

MIN_VARIANCE = 1e-12


def subclass_training_loss(label: Int64Array, layout: OutputLayout) -> LossFunction:
    """Build the teacher loss: cross-entropy plus :func:`subclass_auxiliary_loss`.

    The cross-entropy uses the class logits log Σ_s exp f_cs (Müller et al., 2020, section 3).

    Args:
        label: Class indices of the training set, shape (num_samples,).
        layout: The arrangement of subclasses in the teacher's outputs.
    """
    cross_entropy = hard_label_loss(label)

    def loss(outputs: Tensor, indices: Tensor) -> Tensor:
        class_loss = cross_entropy(layout.class_logits(outputs), indices)
        return class_loss + subclass_auxiliary_loss(outputs)

    return loss


def subclass_auxiliary_loss(outputs: Tensor) -> Tensor:
    """Compute the loss that keeps a teacher from collapsing to one subclass per class.

    For standardized logits ẑ of shape (B, K), it is mean_i log((1/B) Σ_j exp(ẑ_i·ẑ_j / K − 1)).
    It is 0 if all samples have equal logits and decreases as they use different subclasses.
    """
    centered = outputs - outputs.mean(dim=1, keepdim=True)
    std = centered.square().mean(dim=1, keepdim=True).add(MIN_VARIANCE).sqrt()
    normalized = centered / std
    similarity = normalized @ normalized.T / outputs.shape[1]
    loss: Tensor = (similarity.logsumexp(dim=1) - 1 - log(max(1, len(outputs)))).mean()
    return loss


def learned_conditionals(
    teacher: Classifier, inputs: ModelInputs | Sequence[Any], num_subclasses: int, beta: float
) -> Float64Array:
    """Return P(within-class cluster | class) as learned by a teacher, at temperature ``beta``.

    Args:
        teacher: A classifier that was trained with subclasses.
        inputs: Samples, raw or featurized.
        num_subclasses: The number of subclasses per class that the method expects.
        beta: Softmax temperature within each class.

    Returns:
        Float64 probabilities, shape (num_samples, num_classes, num_subclasses).

    Raises:
        ModelError: If the teacher was not trained with ``num_subclasses`` subclasses.
    """
    learned = teacher.layout.num_subclasses if isinstance(teacher, MarginalizedClassifier) else 1
    if not isinstance(teacher, MarginalizedClassifier) or learned != num_subclasses:
        message = f"$key must be {num_subclasses} to match the distillation method, but is $value."
        raise ModelError(message, key="teacher.num_subclasses", value=learned)
    probs = predict_proba(teacher.inner, inputs).reshape(-1, teacher.num_classes, num_subclasses)
    scores: Float64Array = np.log(np.maximum(probs, np.finfo(np.float64).tiny)) / beta
    return softmax(scores)
