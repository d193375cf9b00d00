"""Subclass targets and the balance between the class and subclass losses (LELP)."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from fedkd.methods.kd import SoftTargets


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
