"""Feature-based distillation from teacher embeddings, used as baselines for LELP.

Each method adds a loss on the student's last hidden layer, averaged over teachers, to standard
distillation. Embeddings are standardized per teacher, so ``feature_weight`` is scale-independent.
Clients release unprojected embeddings, from which, together with the probabilities, the server
can recover the weights of a teacher's last layer.
"""

from __future__ import annotations

from typing import ClassVar, Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn

from fedkd._utils.arrays import GenericArray
from fedkd.aggregation.ensemble import Ensemble
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods import feature_losses
from fedkd.methods.base import FollowUpMixin, Requirements, Targets
from fedkd.methods.dkd_dist import LossWeight, TemperatureMethod
from fedkd.methods.kd import soft_cross_entropy
from fedkd.methods.subclass.query import FollowUpQuery
from fedkd.models.base import Classifier
from fedkd.models.training.embeddings import last_layer
from fedkd.transport.ground_cost import LabelSpace

FULL_EMBEDDINGS = SubclassConfig(1, 1.0, "pca", null_projection=False, rotation="none")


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
        """Return the distillation loss on logits. The auxiliary module adds the feature loss."""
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
        return feature_losses.MeanOverTeachers(terms, self.feature_weight)

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Build the loss (MSE by default) against a teacher's embeddings; missing rows are NaN."""
        return feature_losses.HintLoss(student_dim, teacher)


class EmbeddingDistillation(FeatureMethod):
    """Distillation plus a linear regression from student to teacher embeddings.

    With few classes, most of the embedding variance repeats the class probabilities, so
    ``feature_weight`` needs tuning.
    """

    name: Literal["embedding-distillation"] = "embedding-distillation"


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
        return feature_losses.VIDLoss(student_dim, teacher)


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
        return feature_losses.RKDLoss(teacher, self.distance_weight, self.angle_weight)


class CRD(FeatureMethod):
    """Contrastive representation distillation (Tian et al., ICLR 2020, equations 11 to 19).

    Fixed and in-batch negatives replace the paper's 16,384 memory bank negatives (see
    :class:`~fedkd.methods.feature_losses.CRDLoss`). With few classes, many negatives share the
    anchor's class. The paper also relies on data augmentation, which is not used for text.
    """

    name: Literal["crd"] = "crd"
    feature_weight: LossWeight = Field(0.8, description="Weight of the contrastive loss.")

    def feature_loss(self, student_dim: int, teacher: Tensor) -> nn.Module:
        """Build the contrastive loss for one teacher's embeddings."""
        return feature_losses.CRDLoss(student_dim, teacher)


def standardize(embeddings: GenericArray) -> Tensor:
    """Center each column and scale to an overall mean square of 1, ignoring rows with NaN."""
    values = np.asarray(embeddings, np.float64)
    present = ~np.isnan(values).any(axis=1)
    if present.any():
        values = values - values[present].mean(axis=0)
        values /= np.sqrt(np.square(values[present]).mean()) or 1.0
    return torch.from_numpy(values.astype(np.float32))
