"""Distillation from embeddings: what LELP is to be compared with where parties release them.

All of them add to plain distillation a term on the student's last hidden layer: the mean over the
teachers of one auxiliary module each, which are thrown away after training. Embeddings are centred
and brought to a mean square of 1 per teacher, so that one ``hint_share`` suits teachers of every
scale. A party sends embeddings as they are: with the probabilities, the weights of its last layer
can be solved for.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Literal

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn

from fedkd.arrays import GenericArray
from fedkd.methods import embedding_terms as modules
from fedkd.methods.base import Targets, check_logits
from fedkd.methods.dkd_dist import LossWeight, SoftenedMethod
from fedkd.methods.kd import soft_cross_entropy
from fedkd.models.base import Classifier
from fedkd.protocol.intake import Intake
from fedkd.protocol.release import ReleaseKind
from fedkd.subclass.assignment import Split
from fedkd.subclass.question import FollowUpKind, Question
from fedkd.transport.ground_cost import LabelSpace

WHOLE_EMBEDDINGS = Split(1, 1.0, "pca", null_projection=False, rotation="none")


class EmbeddingMethod(SoftenedMethod):
    """Plain distillation at one temperature, and ``hint_share`` times a term on embeddings."""

    hint_share: LossWeight = Field(1.0, description="weight of the term on embeddings")

    @property
    def release_kinds(self) -> tuple[ReleaseKind, ...]:
        """Probabilities and embeddings."""
        return ("probabilities", "embeddings")

    @property
    def planned_follow_ups(self) -> tuple[tuple[FollowUpKind, Split], ...]:
        """Embeddings, with what the teacher's head reads."""
        return (("embeddings", WHOLE_EMBEDDINGS),)

    def follow_ups(self, intake: Intake, space: LabelSpace) -> tuple[Question, ...]:
        """Return the question for embeddings; whole ones do not depend on the membership in it."""
        uniform = np.full((intake.rows, intake.labels), 1 / intake.labels, np.float16)
        return (Question("embeddings", WHOLE_EMBEDDINGS, uniform),)

    def loss(self, logits: Tensor, targets: Targets, rows: Tensor) -> Tensor:
        """Return the part that plain distillation has."""
        check_logits(logits, targets)
        return soft_cross_entropy(logits, targets, rows, self.temperature)

    def auxiliary_module(self, intake: Intake, space: LabelSpace, student: Classifier) -> nn.Module:
        """Return the term on embeddings."""
        (question,) = self.follow_ups(intake, space)
        teachers = [standardised(intake.follow_up(p, question.name)) for p in intake.parties]
        width = modules.embedding_width(student)
        terms = [self.term(width, rows) for rows in teachers if bool(rows.isfinite().any())]
        return modules.MeanOverTeachers(terms, self.hint_share)

    @abstractmethod
    def term(self, width: int, teacher: Tensor) -> nn.Module:
        """Return the term for one teacher's embeddings (rows, D), NaN where there are none."""


class EmbeddingDistillation(EmbeddingMethod):
    """γ ‖g(h) − h_k‖² / D beside plain distillation, on the last layer, with a linear g.

    With few labels the embedding's label direction is most of its variance and is known already;
    the rest comes along at the price of a coefficient that has to be balanced by hand.
    """

    name: Literal["embedding-distillation"] = "embedding-distillation"

    def term(self, width: int, teacher: Tensor) -> nn.Module:
        """Return the regression of one teacher."""
        return modules.Regression(width, teacher)


class FitNet(EmbeddingMethod):
    """FitNets (Romero et al., ICLR 2015) with the last hidden layers as hints.

    First the hints alone (‖g(h) − h_k‖² / D), then plain distillation alone. What two labels do
    not ask for may be forgotten again in the second stage.
    """

    name: Literal["fitnet"] = "fitnet"

    @property
    def pretrain_auxiliary(self) -> bool:
        """Hints, then labels."""
        return True

    def term(self, width: int, teacher: Tensor) -> nn.Module:
        """Return the regression of one teacher."""
        return modules.Regression(width, teacher)


class Vid(EmbeddingMethod):
    """Variational information distillation (Ahn et al., CVPR 2019), equation 5.

    ½ ((g(h) − h_k)² / σ² + log σ²), the mean over channels, with a σ² learnt for each. Few labels
    make many channels follow the label alone: their σ² falls, and they say what is known already.
    """

    name: Literal["vid"] = "vid"

    def term(self, width: int, teacher: Tensor) -> nn.Module:
        """Return the regression of one teacher, with a variance for each channel."""
        return modules.Variational(width, teacher)


class Rkd(EmbeddingMethod):
    """Relational distillation (Park et al., CVPR 2019): distances and angles inside a batch.

    With few labels most distances tell only whether two rows share a label. Angles cost a cube of
    the batch in time and memory.
    """

    name: Literal["rkd"] = "rkd"
    distance_share: LossWeight = Field(25.0, description="weight of distances between two rows")
    angle_share: LossWeight = Field(50.0, description="weight of angles between three rows")

    def term(self, width: int, teacher: Tensor) -> nn.Module:
        """Return the relations of one teacher's rows; nothing is learnt."""
        return modules.Relations(teacher, self.distance_share, self.angle_share)


class Crd(EmbeddingMethod):
    """Contrastive distillation (Tian et al., ICLR 2020), equations 11 to 19, in 128 dimensions.

    A row's student and teacher are told apart from other rows by noise-contrastive estimation at
    temperature 0.07, both ways. Instead of a memory of 16,384 drawn rows the negatives of a
    student are 512 fixed rows of the teacher, those of a teacher the rest of the batch. With few
    labels many negatives share the label of their row and are pushed away all the same; the method
    leans on augmented views, which text does not have.
    """

    name: Literal["crd"] = "crd"
    hint_share: LossWeight = Field(0.8, description="weight of the contrast")

    def term(self, width: int, teacher: Tensor) -> nn.Module:
        """Return the contrast with one teacher."""
        return modules.ContrastiveHead(width, teacher)


def standardised(embeddings: GenericArray) -> Tensor:
    """Return embeddings (rows, D) float32 with mean 0 a column and mean square 1 over all."""
    values = np.asarray(embeddings, np.float64)
    present = ~np.isnan(values).any(axis=1)
    if present.any():
        values = values - values[present].mean(axis=0)
        values /= np.sqrt(np.square(values[present]).mean()) or 1.0
    return torch.from_numpy(values.astype(np.float32))
