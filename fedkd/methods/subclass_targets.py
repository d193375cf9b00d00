"""Distillation targets over LELP pseudo-subclasses (within-class clusters) from teacher outputs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array, softmax
from fedkd.aggregation.ensemble import Ensemble
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice, ScenarioError
from fedkd.losses.subclass.assignment import SubclassConfig, subclass_conditionals
from fedkd.methods.kd import SoftTargets
from fedkd.methods.subclass_query import FollowUpQuery


@dataclass(frozen=True, kw_only=True)
class SubclassTargets(SoftTargets):
    """Soft class targets and their split into LELP pseudo-subclasses.

    Attributes:
        subclasses: Subclass targets q, shape (num_samples, num_heads, num_classes, num_subclasses).
            They sum to ``soft_probs`` over heads and subclasses. Missing teachers' heads are 0.
        weight: Weight λ of the subclass loss.
    """

    subclasses: Tensor
    weight: float


def subclass_balance(soft: Tensor, subclasses: Tensor, temperature: float) -> float:
    """Return a factor in [0, 1] so LELP's pseudo-subclass loss cannot dominate the class loss.

    The factor is τ² I(sample; class) / I(sample; subclass | class), capped at 1. Each mutual
    information is the amount by which training can reduce that loss. Low-confidence teachers
    carry little class information at a high τ, while their standardized subclass scores stay
    informative, so without this factor the student would mostly learn subclasses.

    Args:
        soft: Class probabilities at temperature τ, shape (num_samples, num_classes).
        subclasses: Subclass targets, shape (num_samples, num_heads, num_classes, num_subclasses).
        temperature: Distillation temperature τ.
    """
    soft = soft.double()
    subclasses = subclasses.double()
    class_info = temperature**2 * (entropy(soft.mean(dim=0)) - entropy(soft) / len(soft))
    marginal, joint = [
        entropy(masses) - entropy(masses.sum(dim=-1))
        for masses in (subclasses.mean(dim=0), subclasses)
    ]
    subclass_info = marginal - joint / len(subclasses)
    return float(min(1.0, max(0.0, float(class_info)) / max(float(subclass_info), 1e-12)))


def entropy(masses: Tensor) -> Tensor:
    """Return the entropy −Σ m log m summed over all elements, with 0 log 0 = 0.

    Args:
        masses: Non-negative probability masses of any shape.
    """
    return -torch.xlogy(masses, masses).sum()


def tempered_subclasses(
    consensus: Float64Array, conditional: Float64Array, beta: float, temperature: float
) -> Float64Array:
    """Return the targets softmax(z/τ) over all within-class clusters that the teachers learned.

    The teacher logits z are recovered, up to a constant, as log p̄ + log softmax_s(β log r).

    Args:
        consensus: Class probabilities p̄, shape (num_samples, num_classes).
        conditional: Probabilities r, shape (num_samples, num_heads, num_classes, num_subclasses).
        beta: Temperature β at which the teachers computed r = softmax_s(z/β).
        temperature: Distillation temperature τ.
    """
    with np.errstate(divide="ignore"):  # a subclass of probability 0 has the logit −∞
        log_within = np.log(softmax(beta * np.log(conditional)))
    scores = np.log(consensus)[:, None, :, None] + log_within
    return softmax(scores.reshape(*scores.shape[:2], -1), temperature).reshape(scores.shape)


def read_follow_ups(predictions: Ensemble, query: FollowUpQuery) -> list[Float64Array]:
    """Load each teacher's embeddings or LELP pseudo-subclass outputs, NaN for missing samples."""
    return [
        np.asarray(predictions.follow_up(index, query.name), np.float64)
        for index in range(predictions.num_teachers)
    ]


def split_embeddings(
    predictions: Ensemble,
    query: FollowUpQuery,
    consensus: Float64Array,
    split: SubclassConfig,
) -> Float64Array:
    """Compute LELP pseudo-subclass probabilities on the server from the clients' embeddings.

    The shape is (num_samples, num_teachers, num_classes, num_subclasses), with NaN if missing.

    Args:
        predictions: The ensemble, which holds the replies to ``query``.
        query: The request for embeddings.
        consensus: Soft class labels, shape (num_samples, num_classes).
        split: How classes are split into subclasses.
    """
    split = replace(split, null_projection=False)
    shape = (predictions.num_samples, predictions.num_teachers, predictions.num_classes)
    result = np.full((*shape, split.subclasses), np.nan)
    replies = read_follow_ups(predictions, query)
    for teacher, (client, embeddings) in enumerate(
        zip(predictions.teacher_names, replies, strict=True)
    ):
        indices = np.flatnonzero(~np.isnan(embeddings).any(axis=1))
        if len(indices):
            no_head = np.zeros((predictions.num_classes, embeddings.shape[1]))
            result[indices, teacher] = subclass_conditionals(
                embeddings[indices], no_head, consensus[indices], split, client
            )
    return result


def oracle_subclasses(
    predictions: Ensemble, consensus: Float64Array
) -> tuple[Float64Array, tuple[str, ...]]:
    """Return true fine-grained labels as one-hot LELP pseudo-subclass targets, and a warning.

    Args:
        predictions: The ensemble, which holds the fine-grained labels.
        consensus: Soft class labels, shape (num_samples, num_classes).

    Raises:
        ScenarioError: If the transfer set has no fine-grained labels.
    """
    if predictions.fine_labels is None:
        raise ScenarioError(
            "$key is $value, which requires fine-grained labels for the transfer set.",
            key="splitter",
            value="oracle",
            hint="Set `data.domain_column` to the column of these labels, or use another splitter.",
        )
    names, fine_labels = np.unique(predictions.fine_labels, return_inverse=True)
    votes = np.stack([consensus[fine_labels == index].mean(axis=0) for index in range(len(names))])
    parent = votes.argmax(axis=1)
    position = np.array([int((parent[:i] == label).sum()) for i, label in enumerate(parent)])
    count = int(np.bincount(parent).max())
    result = np.full((predictions.num_samples, predictions.num_classes, count), 1 / count)
    one_hot = np.eye(count)[position[fine_labels]]
    result[np.arange(predictions.num_samples), parent[fine_labels]] = one_hot
    text = f"The result is an upper bound: it uses {len(names)} ground-truth fine-grained labels."
    return result[:, None], (Notice(text, code="oracle_subclasses"),)


def missing_subclass_warnings(
    replies: Sequence[Float64Array], class_names: Sequence[str]
) -> tuple[str, ...]:
    """Return one warning if any classes have too few samples for all LELP pseudo-subclasses.

    Args:
        replies: Each teacher's subclass probabilities,
            shape (num_samples, num_classes, num_subclasses).
        class_names: Class names, in index order.
    """
    num_subclasses = replies[0].shape[2]
    counts = np.stack([(np.nan_to_num(reply).max(axis=0) > 0).sum(axis=1) for reply in replies])
    is_short = ((counts > 0) & (counts < num_subclasses)).any(axis=0)
    names = [class_names[label] for label in np.flatnonzero(is_short).tolist()]
    if not names:
        return ()
    text = (
        f"These classes have too few transfer samples for {num_subclasses} subclasses, and get "
        f"fewer: {format_truncated(names)}. Lower `num_subclasses` or use a larger transfer set."
    )
    return (Notice(text, code="too_few_subclasses", classes=names),)
