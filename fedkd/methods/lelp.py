"""LELP: subclasses from a teacher's embeddings, for tasks of few labels (Loo et al. 2024)."""

from __future__ import annotations

from typing import Annotated, Any, Literal, Self

import numpy as np
import torch
from pydantic import Field, model_validator
from torch import Tensor

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd.errors import expected
from fedkd.methods.base import Method, Targets, check_logits, concat_chunks
from fedkd.methods.decoupled import (
    SubclassTargets,
    decoupled_loss,
    label_head_loss,
    subclass_balance,
)
from fedkd.methods.kd import ConsensusMethod, SoftTargets
from fedkd.models.subclass_head import OutputLayout
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.protocol.release import ReleaseKind
from fedkd.scenario.base import PositiveFloat, PositiveInt
from fedkd.subclass.assignment import Splitter, SubclassConfig
from fedkd.subclass.basis import Rotation
from fedkd.subclass.query import FollowUpKind, FollowUpQuery
from fedkd.subclass.targets import (
    missing_subclass_warnings,
    oracle_subclasses,
    read_follow_ups,
    split_embeddings,
    tempered_subclasses,
)
from fedkd.transport.ground_cost import LabelSpace

SUBCLASS_WEIGHT_GRID = (1.0, 0.3, 0.1, 0.0)


class LELP(ConsensusMethod):
    """Each label is split into S subclasses along what a teacher's embeddings show inside it.

    Targets are q = p̄ ⊗ r with r = softmax(z / β), z the scores along the principal axes of a
    label's rows after the directions that the head reads are taken out (arXiv 2409.20449,
    sections 3.1 and 3.2). The paper has one teacher. Subclasses of different teachers do not
    correspond, so the student gets one head per teacher. With ``split_at = "client"`` each client
    computes r and sends it; with ``"server"`` clients send embeddings and the server computes r.

    ``objective`` ``decoupled`` is τ² KL(p̄^τ ‖ softmax(a/τ)) + λ Σ_c p̄_c^τ KL(r_c ‖ softmax_s f_c)
    with a = logsumexp_s f; ``joint`` is the paper's τ² KL(q ‖ softmax(f/τ)). With several heads
    a and the second term are means over them. λ is ``subclass_weight`` times
    :func:`~fedkd.methods.decoupled.subclass_balance`, unless ``balanced`` is off. The student
    answers with softmax(a), for ``joint`` with a = τ logsumexp_s(f/τ): a student that learned its
    targets exactly answers with p̄ either way.

    ``label_head`` ``none`` sums subclasses to labels, as above: the student is a mixture, which is
    more than plain distillation can teach where labels hide real classes, and less where they hide
    none. With ``separate`` a comes from outputs of its own, and subclasses teach the hidden layer alone;
    a student without one then is that of plain distillation. ``tuned`` takes the better of the two
    on held-out transfer rows, as ``kd`` takes its temperature: no label is looked at.

    ``splitter`` ``learned`` is subclass distillation (Müller et al., arXiv 2002.03936): the
    teachers were trained with S outputs a label (``[teacher] num_subclasses``) and send those. With
    ``objective = "joint"`` the loss is the paper's, τ² KL(softmax(z/τ) ‖ softmax(f/τ)) over all
    subclasses, whatever β they were sent at. It retrains every teacher for each S, and says no more
    than LELP on few labels unless classes hide in them.
    """

    name: Literal["lelp"] = "lelp"
    split_at: Literal["client", "server"] = Field(
        "client",
        description="where subclasses are computed: clients send subclass probabilities (client) "
        "or embeddings (server)",
    )
    objective: Literal["decoupled", "joint"] = Field(
        "decoupled", description="labels and subclasses as two terms, or as one distribution"
    )
    label_head: Literal["none", "separate", "tuned"] = Field(
        "tuned",
        description="outputs of the labels' own beside their subclasses; 'tuned' chooses without "
        "labels, and objective = 'joint' has none",
    )
    num_subclasses: PositiveInt = Field(5, description="S, subclasses of a label")
    beta: PositiveFloat = Field(0.25, description="temperature of the subclasses; joint: about τ/4")
    temperature: PositiveFloat = Field(4.0, description="τ of labels")
    subclass_weight: Annotated[float, Field(ge=0)] | Literal["tuned"] = Field(
        1.0, description="λ of the subclass term; 'tuned' chooses it without labels"
    )
    balanced: bool = Field(True, description="less of it where teachers say little of labels")
    splitter: Splitter | Literal["oracle"] = Field("pca", description="how rows are split")
    null_projection: bool = Field(True, description="take out what the teacher's head reads")
    rotation: Rotation = Field("random", description="turn the axes so that none matters more")

    @model_validator(mode="before")
    @classmethod
    def _sum_joint_subclasses(cls, settings: dict[str, Any]) -> dict[str, Any]:
        joint = settings.get("objective") == "joint"
        return {"label_head": "none"} | settings if joint else settings

    @model_validator(mode="after")
    def _check_combination(self) -> Self:
        if self.label_head != "none" and self.objective == "joint":
            raise ValueError(
                expected(
                    "label_head",
                    self.label_head,
                    "be 'none' for objective = 'joint', which has labels and subclasses in one",
                    "objective = 'decoupled'",
                )
            )
        if self.splitter in ("oracle", "learned") and self.split_at != "client":
            relation = f"be 'client' for splitter = {self.splitter!r}"
            raise ValueError(expected("split_at", self.split_at, relation, "split_at = 'client'"))
        return self

    @property
    def default_key(self) -> str:
        """``lelp/<split_at>/<objective>``, then what differs from the defaults."""
        usual_head = "none" if self.objective == "joint" else "tuned"
        extras = (
            self.splitter if self.splitter != "pca" else None,
            self.weights if self.weights != "uniform" else None,
            self.class_targets if self.class_targets != "logits" else None,
            "tuned" if self.subclass_weight == "tuned" else None,
            None if self.label_head == usual_head else f"label-head-{self.label_head}",
        )
        return "/".join(("lelp", self.split_at, self.objective, *(e for e in extras if e)))

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """This method with each share and label head that are tuned, as ``kd``'s temperature is."""
        shares = (
            SUBCLASS_WEIGHT_GRID if self.subclass_weight == "tuned" else (self.subclass_weight,)
        )
        heads = ("none", "separate") if self.label_head == "tuned" else (self.label_head,)
        if len(shares) * len(heads) == 1:
            return (self,)
        choices = [
            {"subclass_weight": share, "label_head": head} for head in heads for share in shares
        ]
        return tuple(self.model_copy(update=choice) for choice in choices)

    @property
    def one_output_per_class(self) -> bool:
        """False: its student has outputs for subclasses."""
        return False

    @property
    def release_kinds(self) -> tuple[ReleaseKind, ...]:
        """Probabilities, then subclass probabilities or embeddings."""
        return ("probabilities", *(kind for kind, _ in self.planned_follow_ups))

    @property
    def planned_follow_ups(self) -> tuple[tuple[FollowUpKind, SubclassConfig], ...]:
        """The follow-up request; none for the oracle splitter."""
        if self.splitter == "oracle":
            return ()
        if self.split_at == "server":  # clients only apply the null projection
            return (("embeddings", SubclassConfig(1, 1.0, "pca", self.null_projection, "none")),)
        return (("subclasses", self._split),)

    @property
    def min_components(self) -> int:
        """One for each subclass, where the server splits along them."""
        return self.num_subclasses if (self.split_at, self.splitter) == ("server", "pca") else 1

    def follow_up_queries(
        self, predictions: TeacherPredictions, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Return the follow-up request, which carries the consensus on the labels."""
        if not self.planned_follow_ups:
            return ()
        membership = self.consensus(predictions).astype(np.float16)
        return tuple(
            FollowUpQuery(kind, split, membership) for kind, split in self.planned_follow_ups
        )

    def build_targets(self, predictions: TeacherPredictions, space: LabelSpace) -> SubclassTargets:
        """Return the consensus on the labels, and its division among subclasses."""
        consensus = self.consensus(predictions).astype(np.float64)
        conditional, notes = self._conditionals(predictions, space, consensus)
        flat = conditional.reshape(*conditional.shape[:2], -1)
        present: BoolArray = np.logical_and.reduce(np.isfinite(flat), axis=2)
        head_weights = present / np.maximum(present.sum(axis=1, keepdims=True), 1)
        labels = SoftTargets.from_consensus(consensus, self.temperature)
        shares = head_weights[:, :, None, None]
        if self._tempers_subclasses:
            conditional = tempered_subclasses(consensus, conditional, self.beta, self.temperature)
        else:
            shares = labels.soft_probs.double().numpy()[:, None, :, None] * shares
        masses = np.where(present[:, :, None, None], conditional, 0.0) * shares
        incomplete = int((~present).any(axis=1).sum())
        if incomplete:
            notes = (*notes, f"{incomplete} rows lack the subclasses of a teacher")
        subclasses = concat_chunks([masses])
        weight = 1.0 if self.subclass_weight == "tuned" else self.subclass_weight
        if self.balanced:
            weight *= subclass_balance(labels.soft_probs, subclasses, self.temperature)
        return SubclassTargets(
            probs=labels.probs,
            soft_probs=labels.soft_probs,
            subclasses=subclasses,
            weight=float(np.float32(weight)),
            layout=OutputLayout(
                masses.shape[1],
                masses.shape[3],
                self._sum_temperature,
                self.label_head == "separate",
            ),
            notes=notes,
        )

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the batch mean of the objective, of outputs (batch, heads · labels · S).

        Cross-entropies stand for the divergences: they differ by what no student can change.
        """
        assert isinstance(targets, SubclassTargets)
        check_logits(logits, targets)
        if not len(logits):
            return logits.sum()
        outputs, temperature = targets.layout.subclass_logits(logits), self.temperature
        if targets.layout.label_head:
            labels = targets.layout.class_logits(logits)
            return label_head_loss(labels, outputs, targets, indices, temperature)
        if self.objective == "decoupled":
            return decoupled_loss(outputs, targets, indices, temperature)
        log_student = torch.log_softmax((outputs / temperature).flatten(2), dim=2)
        q = targets.subclasses[indices].to(outputs).flatten(2)
        return -(temperature**2) * (q * log_student).sum() / len(logits)

    def _conditionals(
        self, predictions: TeacherPredictions, space: LabelSpace, consensus: Float64Array
    ) -> tuple[Float64Array, tuple[str, ...]]:
        """Return r (rows, heads, labels, S), NaN where a teacher gave none, and notes."""
        if self.splitter == "oracle":
            return oracle_subclasses(predictions, consensus)
        (question,) = self.follow_up_queries(predictions, space)
        if self.split_at == "server":
            return split_embeddings(predictions, question, consensus, self._split), ()
        answers = read_follow_ups(predictions, question)
        return np.stack(answers, axis=1), missing_subclass_warnings(predictions, answers)

    @property
    def _tempers_subclasses(self) -> bool:
        """Whether τ softens labels and subclasses together, as in subclass distillation."""
        return self.objective == "joint" and self.splitter == "learned"

    @property
    def _sum_temperature(self) -> float:
        """The temperature at which the subclasses of a label add up to p̄."""
        product = self.objective == "joint" and not self._tempers_subclasses
        return self.temperature if product else 1.0

    @property
    def _split(self) -> SubclassConfig:
        """How rows are split, whoever does it."""
        return SubclassConfig(
            self.num_subclasses,
            self.beta,
            "pca" if self.splitter == "oracle" else self.splitter,
            self.null_projection,
            self.rotation,
        )
