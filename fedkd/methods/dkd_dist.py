"""The logit-based distillation methods DKD and DIST."""

from __future__ import annotations

from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from fedkd.aggregation.ensemble import Ensemble
from fedkd.config import PositiveFloat
from fedkd.methods.base import Targets
from fedkd.methods.kd import ConsensusMethod, SoftTargets
from fedkd.transport.ground_cost import LabelSpace

LossWeight = Annotated[float, Field(ge=0)]
EPS = 1e-8
# Correlations are unreliable if probabilities have a standard deviation below 1e-3.
MIN_VARIANCE = 1e-6


class TemperatureMethod(ConsensusMethod):
    """Base class for methods that distill the teachers' average at a fixed softmax temperature."""

    temperature: PositiveFloat = Field(4.0, description="Softmax temperature for distillation.")

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> SoftTargets:
        """Return the teachers' aggregated soft labels and their temperature-softened version."""
        return SoftTargets.from_consensus(self.consensus(predictions), self.temperature)


class DKD(TemperatureMethod):
    """Decoupled knowledge distillation (Zhao et al., CVPR 2022).

    The loss is τ² (α TCKD + β NCKD). TCKD compares the target class with all others combined, and
    NCKD compares the non-target classes. The transfer set is unlabeled, so the target class is the
    argmax of the consensus. With two classes NCKD is 0 and DKD reduces to standard distillation.
    """

    name: Literal["dkd"] = "dkd"
    alpha: LossWeight = Field(1.0, description="Weight of the target-class loss (TCKD).")
    beta: LossWeight = Field(8.0, description="Weight of the non-target-class loss (NCKD).")

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of the DKD loss, τ² (α TCKD + β NCKD)."""
        assert isinstance(targets, SoftTargets)
        if not len(logits) or logits.shape[1] < 2:
            return 0 * logits.sum()
        teacher = targets.soft_probs[indices].to(logits.dtype)
        log_student = torch.log_softmax(logits / self.temperature, dim=1)
        is_target = torch.nn.functional.one_hot(teacher.argmax(dim=1), teacher.shape[1]).bool()
        log_rest = log_student.masked_fill(is_target, -torch.inf).logsumexp(dim=1)
        log_target, p_target = log_student[is_target], teacher[is_target]
        tckd = -(p_target * log_target + (1 - p_target) * log_rest).sum() / len(logits)
        teacher_rest = teacher.masked_fill(is_target, 0.0)
        teacher_rest = teacher_rest / (1 - p_target).clamp_min(EPS)[:, None]
        log_student_rest = (log_student - log_rest[:, None]).masked_fill(is_target, 0.0)
        nckd = -(teacher_rest * log_student_rest).sum() / len(logits)
        return self.temperature**2 * (self.alpha * tckd + self.beta * nckd)


class DIST(TemperatureMethod):
    """Correlation-based knowledge distillation (Huang et al., NeurIPS 2022).

    The loss is τ² (β (1 − r_inter) + γ (1 − r_intra)), with the Pearson correlations of student
    and consensus across classes (inter) and across the batch (intra). With two classes r_inter is
    almost always ±1, so only the intra-class term has a useful gradient.
    """

    name: Literal["dist"] = "dist"
    inter_class_weight: LossWeight = Field(
        1.0, description="Weight of the student-teacher correlation loss across classes."
    )
    intra_class_weight: LossWeight = Field(
        1.0, description="Weight of the student-teacher correlation loss across a batch's samples."
    )

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the weighted sum of the inter-class and intra-class correlation losses."""
        assert isinstance(targets, SoftTargets)
        if not len(logits):
            return logits.sum()
        teacher = targets.soft_probs[indices].to(logits.dtype)
        student = torch.softmax(logits / self.temperature, dim=1)
        loss = self.inter_class_weight * (1 - pearson(student, teacher).mean())
        loss = loss + self.intra_class_weight * (1 - pearson(student.T, teacher.T).mean())
        return self.temperature**2 * loss


def pearson(first: Tensor, second: Tensor) -> Tensor:
    """Return the row-wise Pearson correlation of two (n, m) matrices, shape (n,).

    ``MIN_VARIANCE`` is added to the variances and the covariance, so identical rows still give 1.
    Without it, a student with uniform initial predictions gets gradients up to 1e8 times larger
    than later ones, which inflates Adam's second moment and stalls training.
    """
    first = first - first.mean(dim=1, keepdim=True)
    second = second - second.mean(dim=1, keepdim=True)
    variances = [values.square().mean(dim=1) + MIN_VARIANCE for values in (first, second)]
    covariance = (first * second).mean(dim=1) + MIN_VARIANCE
    correlation: Tensor = covariance / (variances[0] * variances[1]).sqrt()
    return correlation
