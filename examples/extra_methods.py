"""A plugin with six published distillation baselines: DKD, DIST, FitNet, VID, RKD and CRD.

Use them in a scenario with ::

    plugins = ["extra_methods.py"]

    [[method]]
    name = "dkd"

or in Python with ``fedkd.distill(..., method="dkd", plugins=["extra_methods.py"])``.
"""

from math import log
from typing import Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd.methods.base import Targets
from fedkd.methods.feature_distillation import FeatureMethod, HintLoss, select_available
from fedkd.methods.kd import LossWeight, SoftTargets, TemperatureMethod

EPS = 1e-8
# DIST's correlations are unreliable if probabilities have a standard deviation below 1e-3.
MIN_PROB_VARIANCE = 1e-6
INITIAL_VARIANCE, MIN_VARIANCE = 5.0, 1e-5  # of VID
PROJECTION_DIM, NUM_NEGATIVES, TEMPERATURE = 128, 512, 0.07  # of CRD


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

    ``MIN_PROB_VARIANCE`` is added to the variances and the covariance, so identical rows still
    give 1. Without it, a student with uniform initial predictions gets gradients up to 1e8 times
    larger than later ones, which inflates Adam's second moment and stalls training.
    """
    first = first - first.mean(dim=1, keepdim=True)
    second = second - second.mean(dim=1, keepdim=True)
    variances = [values.square().mean(dim=1) + MIN_PROB_VARIANCE for values in (first, second)]
    covariance = (first * second).mean(dim=1) + MIN_PROB_VARIANCE
    correlation: Tensor = covariance / (variances[0] * variances[1]).sqrt()
    return correlation


class FitNet(FeatureMethod):
    """FitNets with the last hidden layer as the hint layer (Romero et al., ICLR 2015).

    The student first regresses the teacher embeddings and is then trained by standard
    distillation. It may forget class-irrelevant features in the second stage.
    """

    name: Literal["fitnet"] = "fitnet"
    pretrain_auxiliary = True


class VID(FeatureMethod):
    """Variational information distillation (Ahn et al., CVPR 2019, equation 5).

    Regresses the teacher embeddings with a learned variance per channel. With few classes, many
    channels only encode the class. They get a low variance but add no information.
    """

    name: Literal["vid"] = "vid"

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Build the Gaussian negative log-likelihood loss for one teacher's embeddings."""
        return VIDLoss(student_dim, teacher)


class RKD(FeatureMethod):
    """Relational knowledge distillation of distances and angles (Park et al., CVPR 2019).

    With few classes, distances mostly encode whether two samples share a class. The time and
    memory of the angle loss are cubic in the batch size.
    """

    name: Literal["rkd"] = "rkd"
    distance_weight: LossWeight = Field(25.0, description="Weight of the pairwise distance loss.")
    angle_weight: LossWeight = Field(50.0, description="Weight of the triplet angle loss.")

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Build the distance and angle loss for one teacher's embeddings."""
        return RKDLoss(teacher, self.distance_weight, self.angle_weight)


class CRD(FeatureMethod):
    """Contrastive representation distillation (Tian et al., ICLR 2020, equations 11 to 19).

    Fixed and in-batch negatives replace the paper's 16,384 memory bank negatives (see
    :class:`CRDLoss`). With few classes, many negatives share the
    anchor's class. The paper also relies on data augmentation, which is not used for text.
    """

    name: Literal["crd"] = "crd"
    feature_weight: LossWeight = Field(0.8, description="Weight of the contrastive loss.")

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Build the contrastive loss for one teacher's embeddings."""
        return CRDLoss(student_dim, teacher)


class VIDLoss(HintLoss):
    """Regression loss ½ ((g(h) − t)² / σ² + log σ²) with a learned variance σ² per channel."""

    def __init__(self, student_dim: int, teacher: Tensor) -> None:
        super().__init__(student_dim, teacher)
        initial = float(np.log(np.expm1(INITIAL_VARIANCE - MIN_VARIANCE)))
        self.raw_variance = nn.Parameter(torch.full((teacher.shape[1],), initial))

    def error(self, projected: Tensor, teacher: Tensor) -> Tensor:
        """Return the Gaussian negative log-likelihood of teacher embeddings, up to a constant."""
        variance = F.softplus(self.raw_variance) + MIN_VARIANCE
        errors = (projected - teacher).square() / variance + variance.log()
        return errors.sum() / (2 * max(1, teacher.numel()))


class RKDLoss(nn.Module):
    """Huber losses between the student's and the teacher's distances and angles in a batch."""

    teacher: Tensor

    def __init__(self, teacher: Tensor, distance_weight: float, angle_weight: float) -> None:
        super().__init__()
        self.register_buffer("teacher", teacher, persistent=False)
        self.distance_weight, self.angle_weight = distance_weight, angle_weight

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Return the weighted sum of the relational KD (RKD) distance and angle losses."""
        student, teacher = select_available(hidden, self.teacher, indices)
        if not len(student):
            return hidden.sum() * 0
        total = self.distance_weight * F.smooth_l1_loss(
            pairwise_distances(student), pairwise_distances(teacher)
        )
        if self.angle_weight:
            total = total + self.angle_weight * F.smooth_l1_loss(
                triplet_angles(student), triplet_angles(teacher)
            )
        return total


def pairwise_distances(points: Tensor) -> Tensor:
    """Return the (n, n) Euclidean distance matrix, divided by its mean nonzero entry."""
    squares = (points[:, None] - points[None]).square().sum(dim=2)
    positive = squares > 0
    # sqrt is not differentiable at 0, so zeros are replaced with 1 and masked out afterward.
    lengths = torch.where(positive, squares, 1.0).sqrt() * positive
    return lengths / (lengths.sum() / positive.sum().clamp_min(1)).clamp_min(1e-12)


def triplet_angles(points: Tensor) -> Tensor:
    """Return the cosine of the angle at x_j between x_i and x_k, indexed as [j, i, k]."""
    directions = F.normalize(points[None] - points[:, None], dim=2)
    return torch.bmm(directions, directions.transpose(1, 2))


class CRDLoss(nn.Module):
    """Symmetric noise-contrastive loss, −log h(t_i, s_i) − Σ_j log(1 − h(t_j, s_i)) per direction.

    The critic is h(t, s) = e^{t·s/0.07} / (e^{t·s/0.07} + m/M) for m negatives out of M samples
    (Tian et al., ICLR 2020, equation 19), where s and t are normalized 128-dimensional projections.
    Student anchors use up to 512 evenly spaced teacher embeddings as negatives. Teacher anchors
    use the other student embeddings in the batch.
    """

    teacher: Tensor
    negatives: Tensor  # indices into `teacher`

    def __init__(self, student_dim: int, teacher: Tensor) -> None:
        super().__init__()
        self.student_projection = nn.Linear(student_dim, PROJECTION_DIM)
        self.teacher_projection = nn.Linear(teacher.shape[1], PROJECTION_DIM)
        present = torch.nonzero(teacher[:, 0].isfinite())[:, 0]
        spread = torch.linspace(0, max(0, len(present) - 1), min(NUM_NEGATIVES, len(present)))
        self.register_buffer("teacher", teacher, persistent=False)
        self.register_buffer("negatives", present[spread.round().long()], persistent=False)
        self.population = len(present)

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Return the sum of the student-anchored and teacher-anchored contrastive losses."""
        indices = indices.to(self.teacher.device)
        embeddings = self.teacher[indices].to(hidden.dtype)
        present = embeddings[:, 0].isfinite()
        if not bool(present.any()):
            return hidden.sum() * 0
        students = F.normalize(self.student_projection(hidden[present]), dim=1)
        teachers = F.normalize(self.teacher_projection(embeddings[present]), dim=1)
        others = self.teacher[self.negatives].to(hidden.dtype)
        negatives = F.normalize(self.teacher_projection(others), dim=1)
        pairs = (students * teachers).sum(dim=1)
        indices = indices[present]
        is_anchor = indices[:, None] == self.negatives[None]
        loss = self.nce_loss(pairs, students @ negatives.T, is_anchor)
        return loss + self.nce_loss(pairs, teachers @ students.T, indices[:, None] == indices[None])

    def nce_loss(self, positive: Tensor, negative: Tensor, same: Tensor) -> Tensor:
        """Return the mean noise-contrastive estimation loss.

        Args:
            positive: Cosine similarity of each positive pair, shape (n,).
            negative: Cosine similarities to the negatives, shape (n, m).
            same: Mask of negatives to ignore because they are the anchor's sample, shape (n, m).
        """
        count = max(1, negative.shape[1] - 1)
        offset = log(count / self.population)
        losses = F.logsigmoid(offset - negative / TEMPERATURE).masked_fill(same, 0.0).sum(dim=1)
        return -(F.logsigmoid(positive / TEMPERATURE - offset) + losses).mean()
