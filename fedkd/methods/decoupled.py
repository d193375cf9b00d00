"""LELP's targets and its decoupled objective."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedkd.methods.kd import SoftTargets, soft_cross_entropy


@dataclass(frozen=True, kw_only=True)
class SubclassTargets(SoftTargets):
    """The consensus on the labels, and its division among each label's subclasses.

    Attributes:
        subclasses: q = p̄^τ ⊗ r / heads, (rows, heads, labels, S) float32. Summed over heads and
            subclasses it is p̄^τ; a row counts only the heads whose teachers answered for it.
        weight: λ of the subclass term.
    """

    subclasses: Tensor
    weight: float


def subclass_balance(soft: Tensor, subclasses: Tensor, temperature: float) -> float:
    """Return the factor ≤ 1 that keeps subclasses from teaching more than the labels do.

    What a term can teach is what it falls by from a student that ignores its input to one that is
    right: the mutual information of rows and labels at τ, times τ², and that of rows and
    subclasses given the label. Teachers that are sure of their labels get 1. Unsure ones say
    little of labels at a high τ, while their scores are scaled to say as much as ever of
    subclasses: unbalanced, these then take the student over.

    Args:
        soft: label distributions at τ, (rows, labels).
        subclasses: how they are divided among subclasses, (rows, heads, labels, S).
        temperature: τ.
    """
    soft, subclasses = soft.double(), subclasses.double()
    of_labels = temperature**2 * (entropy(soft.mean(dim=0)) - entropy(soft) / len(soft))
    marginal, joint = [
        entropy(masses) - entropy(masses.sum(dim=-1))
        for masses in (subclasses.mean(dim=0), subclasses)
    ]
    of_subclasses = marginal - joint / len(subclasses)
    return float(min(1.0, max(0.0, float(of_labels)) / max(float(of_subclasses), 1e-12)))


def entropy(masses: Tensor) -> Tensor:
    """Return −Σ m log m over all of a tensor, 0 log 0 being 0."""
    return -torch.xlogy(masses, masses).sum()


def decoupled_loss(
    outputs: Tensor, targets: SubclassTargets, indices: Tensor, temperature: float
) -> Tensor:
    """Return the batch mean of τ² CE(p, softmax(a/τ)) − λ Σ_h Σ_c Σ_s q_hcs log softmax_s(f_hc).

    With a_hc = log Σ_s exp f_hcs and a their mean over the H heads.

    Args:
        outputs: the student's f, (batch, heads, labels, S).
        targets: p is its ``soft``, q its ``subclasses``, λ its ``weight``.
        indices: which transfer rows the batch holds, (batch,) int64.
        temperature: τ.
    """
    p, q = targets.soft_probs[indices].to(outputs), targets.subclasses[indices].to(outputs)
    label_scores = outputs.logsumexp(dim=3)
    inside = (q * (label_scores.unsqueeze(3) - outputs)).sum()
    log_labels = torch.log_softmax(label_scores.mean(dim=1) / temperature, dim=1)
    return (targets.weight * inside - temperature**2 * (p * log_labels).sum()) / len(outputs)


def label_head_loss(
    labels: Tensor, outputs: Tensor, targets: SubclassTargets, indices: Tensor, temperature: float
) -> Tensor:
    """Return the batch mean of τ² CE(p, softmax(a/τ)) − λ Σ_h Σ_c Σ_s q_hcs log softmax_s(f_hc).

    That is :func:`decoupled_loss` with logits a of the labels' own instead of sums over f.

    Args:
        labels: the student's a, (batch, labels).
        outputs: the student's f, (batch, heads, labels, S).
        targets: as there.
        indices: as there.
        temperature: τ.
    """
    q = targets.subclasses[indices].to(outputs)
    inside = -(q * torch.log_softmax(outputs, dim=3)).sum() / len(outputs)
    return soft_cross_entropy(labels, targets, indices, temperature) + targets.weight * inside
