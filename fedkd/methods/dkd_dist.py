"""DKD and DIST: refinements of distillation that read nothing but logits."""

from __future__ import annotations

from typing import Annotated, Literal

import torch
from pydantic import Field
from torch import Tensor

from fedkd.methods.base import Targets, check_logits
from fedkd.methods.kd import ConsensusMethod, SoftTargets
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.base import PositiveFloat
from fedkd.transport.ground_cost import LabelSpace

LossWeight = Annotated[float, Field(ge=0)]
EPS = 1e-8
# Variance of probabilities below which a correlation says little: a deviation of a thousandth.
MIN_VARIANCE = 1e-6


class TemperatureMethod(ConsensusMethod):
    """A method against the consensus at one given temperature."""

    temperature: PositiveFloat = Field(4.0, description="τ of targets and student")

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> SoftTargets:
        """Return the consensus, and the same softened."""
        return SoftTargets.from_consensus(self.consensus(predictions), self.temperature)


class DKD(TemperatureMethod):
    """Decoupled distillation (Zhao et al., CVPR 2022): τ² (α TCKD + β NCKD).

    TCKD is the divergence of (target, rest), NCKD that among the rest; the target is the
    consensus' most likely label, as no label is known. With two labels there is one label in the
    rest, NCKD is 0 and this is plain distillation, whatever β is. One label teaches nothing.
    """

    name: Literal["dkd"] = "dkd"
    alpha: LossWeight = Field(1.0, description="α, the target against the rest")
    beta: LossWeight = Field(8.0, description="β, among the rest")

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of both parts, times τ²."""
        assert isinstance(targets, SoftTargets)
        check_logits(logits, targets)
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
    """DIST (Huang et al., NeurIPS 2022): τ² (β (1 − r of rows) + γ (1 − r of columns)).

    r is Pearson's correlation of student and consensus, over the labels of a row and over the
    rows of a batch. With two labels a row's correlation is +1 or −1 unless the answers are all but
    equal, so its gradient is next to 0 there and only the batch term teaches.
    """

    name: Literal["dist"] = "dist"
    inter_class_weight: LossWeight = Field(
        1.0, description="β, correlation over the labels of a row"
    )
    intra_class_weight: LossWeight = Field(
        1.0, description="γ, correlation over the rows of a batch"
    )

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the loss of a batch; its rows are compared with each other."""
        assert isinstance(targets, SoftTargets)
        check_logits(logits, targets)
        if not len(logits):
            return logits.sum()
        teacher = targets.soft_probs[indices].to(logits.dtype)
        student = torch.softmax(logits / self.temperature, dim=1)
        loss = self.inter_class_weight * (1 - pearson(student, teacher).mean())
        loss = loss + self.intra_class_weight * (1 - pearson(student.T, teacher.T).mean())
        return self.temperature**2 * loss


def pearson(first: Tensor, second: Tensor) -> Tensor:
    """Return the correlation of each row of ``first`` (n, m) with that of ``second``, (n,).

    The least variance is added to both variances and to the covariance. A student that starts with
    equal answers has no variance: without it its first gradients are up to 1e8 times the later
    ones, and Adam's memory of them all but stops the training. Equal rows still correlate by 1.
    """
    first = first - first.mean(dim=1, keepdim=True)
    second = second - second.mean(dim=1, keepdim=True)
    variances = [values.square().mean(dim=1) + MIN_VARIANCE for values in (first, second)]
    covariance = (first * second).mean(dim=1) + MIN_VARIANCE
    correlation: Tensor = covariance / (variances[0] * variances[1]).sqrt()
    return correlation
