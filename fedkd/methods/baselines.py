"""The methods that optimal transport is compared with; none reads the ground cost."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, Self

import numpy as np
import torch
from pydantic import Field, model_validator
from torch import Tensor

from fedkd.aggregation.chunks import weighted_sum
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.errors import expected
from fedkd.methods.base import Method, Targets, check_logits, concat_chunks, cross_entropy
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.base import PositiveFloat
from fedkd.transport.ground_cost import LabelSpace


class CrossEntropy(Method):
    """−Σ_c p̄_c log s_c with p̄ = Σ_k w_k p_k (Guha et al. 2019, with weights)."""

    name: Literal["cross-entropy"] = "cross-entropy"

    @property
    def secure_aggregation_conflict(self) -> str | None:
        """None: the mixture is all it reads."""
        return None

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
        """Return the mixture of the teachers."""
        probs = mixture(predictions, self.weights, normalize=self.normalize_weights)
        return Targets(torch.from_numpy(probs))


@dataclass(frozen=True, kw_only=True)
class DivergenceTargets(Targets):
    """The sums over teachers of which the symmetric divergence is made, all float32.

    Attributes:
        log_probs: Σ_k w_k log p_k, (rows, labels).
        total_weight: Σ_k w_k, (rows, 1).
        constant: Σ_k w_k Σ_c p_kc log p_kc, (rows,).
    """

    log_probs: Tensor
    total_weight: Tensor
    constant: Tensor


class SymmetricKL(Method):
    """Σ_k w_k ½ Σ_c (s_c − p_kc)(log s_c − log p_kc), the entropy baseline of Bhardwaj et al.

    The sum over teachers is taken once, in the targets: with W = Σ_k w_k and L = Σ_k w_k log p_k
    it is ½ (Σ_c (W s_c − p̄_c) log s_c − s_c L_c + Σ_k w_k p_kc log p_kc).
    """

    name: Literal["symmetric-kl"] = "symmetric-kl"

    @property
    def uses_teacher_mean(self) -> bool:
        """It is as near as possible to each teacher."""
        return False

    def build_targets(
        self, predictions: TeacherPredictions, space: LabelSpace
    ) -> DivergenceTargets:
        """Return the mixture and the other sums over teachers."""
        blocks = []
        for probs, weights in self.iter_chunks(predictions):
            logs = np.log(probs)
            blocks.append(
                (
                    weighted_sum(weights, probs),
                    weighted_sum(weights, logs),
                    weights.sum(axis=0)[:, None],
                    weighted_sum(weights, probs * logs).sum(axis=1),
                )
            )
        mean, log_probs, total, constant = map(concat_chunks, zip(*blocks, strict=True))
        return DivergenceTargets(
            probs=mean, log_probs=log_probs, total_weight=total, constant=constant
        )

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of half the Jeffreys divergence, in nats."""
        assert isinstance(targets, DivergenceTargets)
        check_logits(logits, targets)
        if not len(logits):
            return logits.sum()
        log_student = torch.log_softmax(logits, dim=1)
        student = log_student.exp()
        divergence = (
            targets.total_weight[indices] * student - targets.probs[indices]
        ) * log_student
        divergence = divergence - student * targets.log_probs[indices]
        return (divergence.sum() + targets.constant[indices].sum()) / (2 * len(logits))


class AveragingMethod(Method):
    """A method against one average of the teachers, for which their weights must sum to one."""

    @model_validator(mode="after")
    def _check_weights_sum_to_one(self) -> Self:
        if not self.normalize_weights:
            raise ValueError(
                expected(
                    "normalize_weights",
                    False,
                    f"be true for {self.name!r}",
                    "normalize_weights = true, or name = 'cross-entropy'",
                )
            )
        return self


class LogitAverage(AveragingMethod):
    """T² · cross-entropy at temperature T to softmax(Σ_k w_k log p_k / T) (Lin et al. 2020).

    At T = 1 the target is the normalized geometric mean Π_k p_k^{w_k}. Equal to FedDF's
    T² KL(target ‖ student) up to the target's entropy, which has no gradient.
    """

    name: Literal["logit-average"] = "logit-average"
    temperature: PositiveFloat = Field(1.0, description="T of targets and student")

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
        """Return the geometric mean of the teachers at temperature T."""
        mean = torch.from_numpy(geometric_mean(predictions, self.weights))
        return Targets(torch.softmax(mean.log() / self.temperature, dim=1))

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of the cross-entropy at temperature T, times T²."""
        check_logits(logits, targets)
        return self.temperature**2 * cross_entropy(
            logits / self.temperature, targets.probs[indices]
        )


class SharpenedAverage(AveragingMethod):
    """Cross-entropy to softmax(Σ_k w_k p_k / T), entropy reduction (Itahara et al. 2021)."""

    name: Literal["sharpened-average"] = "sharpened-average"
    temperature: PositiveFloat = Field(0.1, description="T of the targets; smaller is sharper")

    @property
    def secure_aggregation_conflict(self) -> str | None:
        """None: the mixture is all it reads."""
        return None

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> Targets:
        """Return the sharpened mixture of the teachers."""
        mean = torch.from_numpy(mixture(predictions, self.weights))
        return Targets(torch.softmax(mean / self.temperature, dim=1))
