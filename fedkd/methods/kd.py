"""Knowledge distillation at a temperature, and what all methods with a soft consensus share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import torch
from pydantic import Field
from torch import Tensor

from fedkd._utils.arrays import Float32Array, FloatArray
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.weights import WeightingScheme
from fedkd.methods.base import Method, Targets, check_logits, cross_entropy
from fedkd.methods.baselines import AveragingMethod
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.base import PositiveFloat
from fedkd.transport.ground_cost import LabelSpace

TEMPERATURE_GRID = (1.0, 2.0, 4.0, 8.0)


@dataclass(frozen=True, kw_only=True)
class SoftTargets(Targets):
    """The consensus p̄ and the same at a temperature.

    Attributes:
        soft_probs: softmax(log p̄ / τ), (rows, labels) float32.
    """

    soft_probs: Tensor

    @classmethod
    def from_consensus(cls, consensus: FloatArray, temperature: float) -> SoftTargets:
        """Return the targets that a consensus (rows, labels) and τ make."""
        probs = torch.from_numpy(consensus).float()
        return SoftTargets(probs=probs, soft_probs=torch.softmax(probs.log() / temperature, dim=1))


class ConsensusMethod(AveragingMethod):
    """A method against one distribution p̄ that all teachers make together.

    ``class_targets``: ``logits`` p̄ = softmax(Σ_k w_k log p_k) or ``mean`` Σ_k w_k p_k.
    """

    weights: WeightingScheme = Field("uniform", description="how much each teacher counts on a row")
    class_targets: Literal["logits", "mean"] = Field(
        "logits", description="how the teachers' label probabilities become one"
    )

    @property
    def secure_aggregation_conflict(self) -> str | None:
        """None where p̄ is the mean and no further release is needed."""
        if self.class_targets != "mean":
            return f"class_targets {self.class_targets!r} reads each teacher"
        return "it asks each teacher for more" if self.planned_follow_ups else None

    def ensemble(self, predictions: TeacherPredictions, space: LabelSpace) -> Float32Array:
        """Return p̄, which needs no follow-up question."""
        return self.consensus(predictions)

    def consensus(self, predictions: TeacherPredictions) -> Float32Array:
        """Return p̄ (rows, labels), strictly positive."""
        mean = mixture if self.class_targets == "mean" else geometric_mean
        return mean(predictions, self.weights)


class KD(ConsensusMethod):
    """τ² · cross-entropy at temperature τ to the softened consensus (Hinton et al. 2015).

    Without ``temperature`` τ is chosen among 1, 2, 4 and 8 by the cross-entropy of the student's
    answer (at τ = 1) to p̄ on held-out transfer rows: no label is looked at. Compare other methods
    with this one as tuned; at τ = 1 alone it flatters them.
    """

    name: Literal["kd"] = "kd"
    temperature: PositiveFloat | None = Field(
        None, description="τ; tuned without labels when absent"
    )

    @property
    def default_key(self) -> str:
        """``kd``, then the temperature and weights where they are given."""
        temperature = None if self.temperature is None else f"{self.temperature:g}"
        scheme = None if self.weights == "uniform" else self.weights
        return "/".join(("kd", *(part for part in (temperature, scheme) if part)))

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """This method at each temperature where none is given."""
        if self.temperature is not None:
            return (self,)
        return tuple(self.model_copy(update={"temperature": value}) for value in TEMPERATURE_GRID)

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> SoftTargets:
        """Return the consensus, and the same softened."""
        return SoftTargets.from_consensus(self.consensus(predictions), self.temperature or 1.0)

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of the cross-entropy at temperature τ, times τ²."""
        check_logits(logits, targets)
        return soft_cross_entropy(logits, targets, indices, self.temperature or 1.0)


def soft_cross_entropy(
    logits: Tensor, targets: Targets, indices: Tensor, temperature: float
) -> Tensor:
    """Return τ² times the cross-entropy of softmax(logits/τ) to the softened consensus.

    Args:
        logits: the student's, (batch, labels).
        targets: :class:`SoftTargets` of the transfer set.
        indices: which transfer rows the batch holds, (batch,) int64.
        temperature: τ.
    """
    assert isinstance(targets, SoftTargets)
    return temperature**2 * cross_entropy(logits / temperature, targets.soft_probs[indices])
