"""Loss modules for feature-based distillation.

Each maps student features h, shape (batch_size, hidden_size), and transfer set indices to a scalar.
Samples whose teacher embedding t is missing (NaN) are skipped.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import log

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

INITIAL_VARIANCE, MIN_VARIANCE = 5.0, 1e-5
PROJECTION_DIM, NUM_NEGATIVES, TEMPERATURE = 128, 512, 0.07


class MeanOverTeachers(nn.Module):
    """The mean of per-teacher feature losses, scaled by ``weight``."""

    def __init__(self, terms: Sequence[nn.Module], weight: float) -> None:
        super().__init__()
        self.terms = nn.ModuleList(terms)
        self.weight = weight

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Return ``weight`` times the mean per-teacher feature loss, or 0 without teachers."""
        total = sum((term(hidden, indices) for term in self.terms), hidden.new_zeros(()))
        return total * (self.weight / max(1, len(self.terms)))


class HintLoss(nn.Module):
    """Mean squared error between linearly projected student features and teacher embeddings."""

    teacher: Tensor

    def __init__(self, student_dim: int, teacher: Tensor) -> None:
        super().__init__()
        self.projection = nn.Linear(student_dim, teacher.shape[1])
        self.register_buffer("teacher", teacher, persistent=False)

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Project the student features and return their regression loss."""
        student, teacher = select_available(hidden, self.teacher, indices)
        return self.error(self.projection(student), teacher)

    def error(self, projected: Tensor, teacher: Tensor) -> Tensor:
        """Return the mean squared error of the projected student features."""
        return (projected - teacher).square().sum() / max(1, teacher.numel())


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


def select_available(hidden: Tensor, teacher: Tensor, indices: Tensor) -> tuple[Tensor, Tensor]:
    """Return the student and teacher features of the samples that have a teacher embedding."""
    embeddings = teacher[indices.to(teacher.device)].to(hidden.dtype)
    present = embeddings[:, 0].isfinite()
    return hidden[present], embeddings[present]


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
