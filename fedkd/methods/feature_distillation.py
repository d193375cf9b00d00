"""Distillation from embeddings: what LELP is to be compared with where clients release them.

All of them add to plain distillation a term on the student's last hidden layer: the mean over the
teachers of one auxiliary module each, which are thrown away after training. Embeddings are centred
and brought to a mean square of 1 per teacher, so that one ``feature_weight`` suits teachers of every
scale. A client sends embeddings as they are: with the probabilities, the weights of its last layer
can be solved for.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn

from fedkd._utils.arrays import GenericArray
from fedkd.methods import feature_losses
from fedkd.methods.base import Targets, check_logits
from fedkd.methods.dkd_dist import LossWeight, TemperatureMethod
from fedkd.methods.kd import soft_cross_entropy
from fedkd.models.base import Classifier
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.protocol.release import ReleaseKind
from fedkd.subclass.assignment import SubclassConfig
from fedkd.subclass.query import FollowUpKind, FollowUpQuery
from fedkd.transport.ground_cost import LabelSpace

FULL_EMBEDDINGS = SubclassConfig(1, 1.0, "pca", null_projection=False, rotation="none")


class FeatureMethod(TemperatureMethod):
    """Plain distillation at one temperature, and ``feature_weight`` times a term on embeddings."""

    feature_weight: LossWeight = Field(1.0, description="weight of the term on embeddings")

    @property
    def release_kinds(self) -> tuple[ReleaseKind, ...]:
        """Probabilities and embeddings."""
        return ("probabilities", "embeddings")

    @property
    def planned_follow_ups(self) -> tuple[tuple[FollowUpKind, SubclassConfig], ...]:
        """Embeddings, with what the teacher's head reads."""
        return (("embeddings", FULL_EMBEDDINGS),)

    def follow_up_queries(
        self, predictions: TeacherPredictions, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Return the question for embeddings; whole ones do not depend on the membership in it."""
        uniform = np.full(
            (predictions.num_samples, predictions.num_classes),
            1 / predictions.num_classes,
            np.float16,
        )
        return (FollowUpQuery("embeddings", FULL_EMBEDDINGS, uniform),)

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the part that plain distillation has."""
        check_logits(logits, targets)
        return soft_cross_entropy(logits, targets, indices, self.temperature)

    def auxiliary_module(
        self, predictions: TeacherPredictions, space: LabelSpace, student: Classifier
    ) -> nn.Module:
        """Return the term on embeddings."""
        (question,) = self.follow_up_queries(predictions, space)
        teachers = [
            standardize(predictions.read_follow_up(p, question.name)) for p in predictions.clients
        ]
        width = feature_losses.get_embedding_dim(student)
        terms = [self.feature_loss(width, rows) for rows in teachers if bool(rows.isfinite().any())]
        return feature_losses.MeanOverTeachers(terms, self.feature_weight)

    @abstractmethod
    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Return the term for one teacher's embeddings (rows, D), NaN where there are none."""


class EmbeddingDistillation(FeatureMethod):
    """γ ‖g(h) − h_k‖² / D beside plain distillation, on the last layer, with a linear g.

    With few labels the embedding's label direction is most of its variance and is known already;
    the rest comes along at the price of a coefficient that has to be balanced by hand.
    """

    name: Literal["embedding-distillation"] = "embedding-distillation"

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Return the regression of one teacher."""
        return feature_losses.HintLoss(student_dim, teacher)


class FitNet(FeatureMethod):
    """FitNets (Romero et al., ICLR 2015) with the last hidden layers as hints.

    First the hints alone (‖g(h) − h_k‖² / D), then plain distillation alone. What two labels do
    not ask for may be forgotten again in the second stage.
    """

    name: Literal["fitnet"] = "fitnet"

    @property
    def pretrain_auxiliary(self) -> bool:
        """Hints, then labels."""
        return True

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Return the regression of one teacher."""
        return feature_losses.HintLoss(student_dim, teacher)


class VID(FeatureMethod):
    """Variational information distillation (Ahn et al., CVPR 2019), equation 5.

    ½ ((g(h) − h_k)² / σ² + log σ²), the mean over channels, with a σ² learned for each. Few labels
    make many channels follow the label alone: their σ² falls, and they say what is known already.
    """

    name: Literal["vid"] = "vid"

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Return the regression of one teacher, with a variance for each channel."""
        return feature_losses.VIDLoss(student_dim, teacher)


class RKD(FeatureMethod):
    """Relational distillation (Park et al., CVPR 2019): distances and angles inside a batch.

    With few labels most distances tell only whether two rows share a label. Angles cost a cube of
    the batch in time and memory.
    """

    name: Literal["rkd"] = "rkd"
    distance_weight: LossWeight = Field(25.0, description="weight of distances between two rows")
    angle_weight: LossWeight = Field(50.0, description="weight of angles between three rows")

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Return the relations of one teacher's rows; nothing is learned."""
        return feature_losses.RKDLoss(teacher, self.distance_weight, self.angle_weight)


class CRD(FeatureMethod):
    """Contrastive distillation (Tian et al., ICLR 2020), equations 11 to 19, in 128 dimensions.

    A row's student and teacher are told apart from other rows by noise-contrastive estimation at
    temperature 0.07, both ways. Instead of a memory of 16,384 drawn rows the negatives of a
    student are 512 fixed rows of the teacher, those of a teacher the rest of the batch. With few
    labels many negatives share the label of their row and are pushed away all the same; the method
    leans on augmented views, which text does not have.
    """

    name: Literal["crd"] = "crd"
    feature_weight: LossWeight = Field(0.8, description="weight of the contrast")

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Return the contrast with one teacher."""
        return feature_losses.CRDLoss(student_dim, teacher)


def standardize(embeddings: GenericArray) -> Tensor:
    """Return embeddings (rows, D) float32 with mean 0 a column and mean square 1 over all."""
    values = np.asarray(embeddings, np.float64)
    present = ~np.isnan(values).any(axis=1)
    if present.any():
        values = values - values[present].mean(axis=0)
        values /= np.sqrt(np.square(values[present]).mean()) or 1.0
    return torch.from_numpy(values.astype(np.float32))
