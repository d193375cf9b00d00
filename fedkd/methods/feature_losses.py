"""The terms on embeddings that :mod:`fedkd.methods.feature_distillation` trains students with."""

from __future__ import annotations

from collections.abc import Sequence
from math import log

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional as F

from fedkd.models.base import Classifier
from fedkd.training.embeddings import last_layer

INITIAL_VARIANCE, MIN_VARIANCE = 5.0, 1e-5
PROJECTION_DIM, NUM_NEGATIVES, TEMPERATURE = 128, 512, 0.07


def get_embedding_dim(student: Classifier) -> int:
    """Return the width of what the student's last layer reads."""
    return last_layer(student).in_features


class MeanOverTeachers(nn.Module):
    """The mean of terms of (hidden, rows), times a share; 0 where there are none."""

    def __init__(self, terms: Sequence[nn.Module], weight: float) -> None:
        super().__init__()
        self.terms = nn.ModuleList(terms)
        self.weight = weight

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Return a scalar of the student's last hidden layer (batch, width)."""
        total = hidden.new_zeros(())
        for term in self.terms:
            total = total + term(hidden, indices)
        return total * (self.weight / max(1, len(self.terms)))


class HintLoss(nn.Module):
    """(1/D) Σ_d (g(h) − h_k)², the mean over the rows that the teacher delivered."""

    teacher: Tensor

    def __init__(self, student_dim: int, teacher: Tensor) -> None:
        super().__init__()
        self.projection = nn.Linear(student_dim, teacher.shape[1])
        self.register_buffer("teacher", teacher, persistent=False)

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Return the mean squared error."""
        student, teacher = select_available(hidden, self.teacher, indices)
        return self.error(self.projection(student), teacher)

    def error(self, mapped: Tensor, teacher: Tensor) -> Tensor:
        """Return how far mapped student rows (rows, D) are from the teacher's."""
        return (mapped - teacher).square().sum() / max(1, teacher.numel())


class VIDLoss(HintLoss):
    """½ ((g(h) − h_k)² / σ² + log σ²), σ² = softplus(a) + 1e-5 a channel, at first 5."""

    def __init__(self, student_dim: int, teacher: Tensor) -> None:
        super().__init__(student_dim, teacher)
        initial = float(np.log(np.expm1(INITIAL_VARIANCE - MIN_VARIANCE)))
        self.raw_variance = nn.Parameter(torch.full((teacher.shape[1],), initial))

    def error(self, mapped: Tensor, teacher: Tensor) -> Tensor:
        """Return the negative log-likelihood of a Gaussian, but for its constant."""
        variance = F.softplus(self.raw_variance) + MIN_VARIANCE
        errors = (mapped - teacher).square() / variance + variance.log()
        return errors.sum() / (2 * max(1, teacher.numel()))


class RKDLoss(nn.Module):
    """Huber losses between the student's and the teacher's distances and angles in a batch."""

    teacher: Tensor

    def __init__(self, teacher: Tensor, distance_weight: float, angle_weight: float) -> None:
        super().__init__()
        self.register_buffer("teacher", teacher, persistent=False)
        self.distance_weight, self.angle_weight = distance_weight, angle_weight

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Return both terms for the rows that the teacher delivered."""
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
    """Return ‖x_i − x_j‖ (n, n) over the mean of those that are not 0."""
    squares = (points[:, None] - points[None]).square().sum(dim=2)
    positive = squares > 0
    # The root has no gradient at 0, so it is taken of 1 there and multiplied away.
    lengths = torch.where(positive, squares, 1.0).sqrt() * positive
    return lengths / (lengths.sum() / positive.sum().clamp_min(1)).clamp_min(1e-12)


def triplet_angles(points: Tensor) -> Tensor:
    """Return the cosine at x_j between x_i and x_k, (j, i, k)."""
    directions = F.normalize(points[None] - points[:, None], dim=2)
    return torch.bmm(directions, directions.transpose(1, 2))


def select_available(hidden: Tensor, teacher: Tensor, indices: Tensor) -> tuple[Tensor, Tensor]:
    """Return the student's and the teacher's rows (n, ·) of a batch where the latter has them."""
    embeddings = teacher[indices.to(teacher.device)].to(hidden.dtype)
    present = embeddings[:, 0].isfinite()
    return hidden[present], embeddings[present]


class CRDLoss(nn.Module):
    """−log h(t_i, s_i) − Σ_j log(1 − h(t_j, s_i)), and the same the other way round.

    h(t, s) = e^{t·s/0.07} / (e^{t·s/0.07} + m/M) with m negatives among M rows (Tian et al., ICLR
    2020, equation 19); s and t are linear maps to unit vectors in 128 dimensions. A student is set
    against at most 512 rows of the teacher spread evenly over all, a teacher against the other
    students of the batch.
    """

    teacher: Tensor
    negatives: Tensor  # rows of the teacher, (m,)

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
        """Return the mean over the batch's rows that the teacher delivered."""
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
        of_students = self.nce_loss(
            pairs, students @ negatives.T, indices[:, None] == self.negatives[None]
        )
        of_teachers = self.nce_loss(pairs, teachers @ students.T, indices[:, None] == indices[None])
        return of_students + of_teachers

    def nce_loss(self, pairs: Tensor, others: Tensor, same: Tensor) -> Tensor:
        """Return the mean loss of telling pairs from negatives.

        Args:
            pairs: cosine of each row's student and teacher, (n,).
            others: cosines with the negatives, (n, m).
            same: where a negative is the row itself and does not count, (n, m) bool.
        """
        count = max(1, others.shape[1] - 1)
        level = log(count / self.population)
        losses = F.logsigmoid(level - others / TEMPERATURE).masked_fill(same, 0.0).sum(dim=1)
        return -(F.logsigmoid(pairs / TEMPERATURE - level) + losses).mean()
