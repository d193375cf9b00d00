"""Feature-based distillation from teacher embeddings, used as baselines for LELP.

Each method adds a loss on the student's last hidden layer, averaged over teachers, to standard
distillation. Embeddings are standardized per teacher, so ``feature_weight`` is scale-independent.
Clients release unprojected embeddings, from which, together with the probabilities, the server
can recover the weights of a teacher's last layer. ``examples/extra_methods.py`` has further losses.
"""

from collections.abc import Sequence
from typing import ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn

from fedkd._utils.arrays import GenericArray
from fedkd.aggregation.ensemble import Ensemble
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.base import FollowUpMixin, Requirements, Targets
from fedkd.methods.kd import LossWeight, TemperatureMethod, soft_cross_entropy
from fedkd.methods.subclass_query import FollowUpQuery
from fedkd.models.base import Classifier
from fedkd.models.training.embeddings import last_layer
from fedkd.transport.ground_cost import LabelSpace

FULL_EMBEDDINGS = SubclassConfig(1, 1.0, "k-means")  # One cluster per class splits nothing.


class FeatureMethod(TemperatureMethod, FollowUpMixin):
    """Base class for methods that add a loss on embeddings to standard distillation."""

    feature_weight: LossWeight = Field(1.0, description="Weight of the loss on teacher embeddings.")
    pretrain_auxiliary: ClassVar[bool] = False  # train on the feature loss in a first stage

    @property
    def requirements(self) -> Requirements:
        """Required client outputs: each teacher's full embeddings."""
        return Requirements(follow_ups=(("embeddings", FULL_EMBEDDINGS),))

    def follow_up_queries(
        self, predictions: Ensemble, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Return the query that asks each teacher for its embeddings of the transfer set."""
        shape = (predictions.num_samples, predictions.num_classes)
        uniform = np.full(shape, 1 / predictions.num_classes, np.float16)
        return (FollowUpQuery("embeddings", FULL_EMBEDDINGS, uniform),)

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the distillation loss on logits. The auxiliary module adds the feature loss.

        Args:
            logits: Student outputs, shape (batch_size, num_classes).
            targets: Result of ``build_targets``, for the whole transfer set.
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        return soft_cross_entropy(logits, targets, indices, self.temperature)

    def auxiliary_module(
        self, predictions: Ensemble, space: LabelSpace, student: Classifier
    ) -> nn.Module:
        """Build the feature loss, averaged over the teachers that sent embeddings."""
        (query,) = self.follow_up_queries(predictions, space)
        teachers = [
            standardize(predictions.follow_up(index, query.name))
            for index in range(predictions.num_teachers)
        ]
        dim = last_layer(student).in_features
        terms = [
            self.feature_loss(dim, teacher) for teacher in teachers if teacher.isfinite().any()
        ]
        return MeanOverTeachers(terms, self.feature_weight)

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Build the loss against one teacher's embeddings, by default the mean squared error.

        Args:
            student_dim: Size of the student's last hidden layer.
            teacher: Standardized embeddings, shape (num_samples, dim). Missing rows are NaN.

        Returns:
            A module that maps student features, shape (batch_size, student_dim), and their
            transfer set indices, shape (batch_size,), to a scalar.
        """
        return HintLoss(student_dim, teacher)


class EmbeddingDistillation(FeatureMethod):
    """Distillation plus a linear regression from student to teacher embeddings.

    With few classes, most of the embedding variance repeats the class probabilities, so
    ``feature_weight`` needs tuning.
    """

    name: Literal["embedding-distillation"] = "embedding-distillation"


class MeanOverTeachers(nn.Module):
    """The mean of per-teacher feature losses, scaled by ``weight``."""

    def __init__(self, terms: Sequence[nn.Module], weight: float) -> None:
        super().__init__()
        self.terms = nn.ModuleList(terms)
        self.weight = weight

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Return ``weight`` times the mean per-teacher feature loss, or 0 without teachers.

        Args:
            hidden: Student features, shape (batch_size, student_dim).
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        total = sum((term(hidden, indices) for term in self.terms), hidden.new_zeros(()))
        return total * (self.weight / max(1, len(self.terms)))


class HintLoss(nn.Module):
    """Mean squared error between linearly projected student features and teacher embeddings.

    Args:
        student_dim: Size of the student's last hidden layer.
        teacher: Teacher embeddings, shape (num_samples, teacher_dim), with NaN if missing.
    """

    teacher: Tensor

    def __init__(self, student_dim: int, teacher: Tensor) -> None:
        super().__init__()
        self.projection = nn.Linear(student_dim, teacher.shape[1])
        self.register_buffer("teacher", teacher, persistent=False)

    def forward(self, hidden: Tensor, indices: Tensor) -> Tensor:
        """Project the student features and return their regression loss.

        Args:
            hidden: Student features, shape (batch_size, student_dim).
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        student, teacher = select_available(hidden, self.teacher, indices)
        return self.error(self.projection(student), teacher)

    def error(self, projected: Tensor, teacher: Tensor) -> Tensor:
        """Return the mean squared error of the projected student features.

        Args:
            projected: Projected student features, shape (batch_size, teacher_dim).
            teacher: Teacher embeddings, shape (batch_size, teacher_dim).
        """
        return (projected - teacher).square().sum() / max(1, teacher.numel())


def select_available(hidden: Tensor, teacher: Tensor, indices: Tensor) -> tuple[Tensor, Tensor]:
    """Return the student and teacher features of the samples that have a teacher embedding.

    Args:
        hidden: Student features, shape (batch_size, student_dim).
        teacher: Teacher embeddings, shape (num_samples, teacher_dim), with NaN if missing.
        indices: Transfer set indices of the batch, shape (batch_size,).
    """
    embeddings = teacher[indices.to(teacher.device)].to(hidden.dtype)
    present = embeddings[:, 0].isfinite()
    return hidden[present], embeddings[present]


def standardize(embeddings: GenericArray) -> Tensor:
    """Center each column and scale to an overall mean square of 1, ignoring rows with NaN.

    Args:
        embeddings: One teacher's embeddings, shape (num_samples, teacher_dim).
    """
    values = np.asarray(embeddings, np.float64)
    present = ~np.isnan(values).any(axis=1)
    if present.any():
        values = values - values[present].mean(axis=0)
        values /= np.sqrt(np.square(values[present]).mean()) or 1.0
    return torch.from_numpy(values.astype(np.float32))
