"""Teachers that learn subclasses while they learn labels: subclass distillation.

Müller, Kornblith and Hinton 2020 (arXiv 2002.03936). The teacher has S outputs for each label.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import log

import numpy as np
from torch import Tensor

from fedkd._utils.arrays import Float64Array, Int64Array, softmax
from fedkd.errors import ModelError, expected
from fedkd.models.base import Classifier
from fedkd.models.inputs import Inputs
from fedkd.models.subclass_head import MarginalizedClassifier, OutputLayout
from fedkd.training.trainer import LossFunction, hard_label_loss, predict_proba

MIN_VARIANCE = 1e-12


def subclass_training_loss(label: Int64Array, layout: OutputLayout) -> LossFunction:
    """Return the loss of such a teacher: cross-entropy plus :func:`subclass_auxiliary_loss`.

    The cross-entropy is that of log Σ_s exp f_cs with the labels (rows,) of the whole set (section
    3 of the paper).
    """
    cross_entropy = hard_label_loss(label)

    def loss(outputs: Tensor, indices: Tensor) -> Tensor:
        return cross_entropy(layout.class_logits(outputs), indices) + subclass_auxiliary_loss(
            outputs
        )

    return loss


def subclass_auxiliary_loss(outputs: Tensor) -> Tensor:
    """Return mean_i log((1/B) Σ_j exp(ẑ_i·ẑ_j / K − 1)) of a batch's outputs (B, K).

    ẑ are a row's outputs at mean 0 and variance 1. It is 0 where all rows are alike and falls as
    they use different subclasses: without it a teacher would use one of each label.
    """
    centred = outputs - outputs.mean(dim=1, keepdim=True)
    deviation = centred.square().mean(dim=1, keepdim=True).add(MIN_VARIANCE).sqrt()
    standard = centred / deviation
    similarity = standard @ standard.T / outputs.shape[1]
    loss: Tensor = (similarity.logsumexp(dim=1) - 1 - log(max(1, len(outputs)))).mean()
    return loss


def learned_conditionals(
    teacher: Classifier, texts: Inputs | Sequence[str], num_subclasses: int, beta: float
) -> Float64Array:
    """Return r (rows, labels, S) float64 = softmax_s(z / β) of the teacher's own outputs z.

    Args:
        teacher: a classifier that was trained on subclasses.
        texts: the rows, featurized or not.
        num_subclasses: S.
        beta: β, temperature of the subclasses.

    Raises:
        ModelError: the teacher did not learn so many subclasses.
    """
    learned = teacher.layout.num_subclasses if isinstance(teacher, MarginalizedClassifier) else 1
    if not isinstance(teacher, MarginalizedClassifier) or learned != num_subclasses:
        raise ModelError(
            expected(
                "teacher.num_subclasses",
                learned,
                f"equal num_subclasses = {num_subclasses}",
                f"[teacher] num_subclasses = {num_subclasses}",
            )
        )
    probs = predict_proba(teacher.inner, texts).reshape(-1, teacher.num_classes, num_subclasses)
    scores: Float64Array = np.log(np.maximum(probs, np.finfo(np.float64).tiny)) / beta
    return softmax(scores)
