"""LELP: distillation with pseudo-subclasses for tasks with few classes (Loo et al., 2024)."""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, Literal, Self

import numpy as np
from pydantic import Field, model_validator
from torch import Tensor

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd.aggregation.ensemble import Ensemble
from fedkd.config import PositiveFloat, PositiveInt
from fedkd.errors import Notice, ScenarioError
from fedkd.losses.lelp import decoupled_cross_entropy, joint_cross_entropy
from fedkd.losses.subclass.assignment import Splitter, SubclassConfig
from fedkd.losses.subclass.basis import Rotation
from fedkd.methods.base import (
    FollowUpMixin,
    Method,
    Requirements,
    Targets,
    TunableMixin,
    concat_chunks,
)
from fedkd.methods.kd import ConsensusMethod, SoftTargets, soft_cross_entropy
from fedkd.methods.subclass.decoupled import SubclassTargets, subclass_balance
from fedkd.methods.subclass.query import FollowUpKind, FollowUpQuery
from fedkd.methods.subclass.targets import (
    missing_subclass_warnings,
    oracle_subclasses,
    read_follow_ups,
    split_embeddings,
    tempered_subclasses,
)
from fedkd.models.output_layout import OutputLayout
from fedkd.transport.ground_cost import LabelSpace

SUBCLASS_WEIGHT_GRID = (1.0, 0.3, 0.1, 0.0)


class LELP(ConsensusMethod, TunableMixin, FollowUpMixin):
    """Distillation with pseudo-subclasses derived from teacher embeddings (Loo et al., 2024).

    The targets are q = p̄ ⊗ r with consensus p̄ and r = softmax(z / β), where z are per-class PCA
    scores of the embeddings after null-space projection (arXiv 2409.20449, sections 3.1 and 3.2).
    The paper uses one teacher. Subclasses of different teachers are not aligned, so the student has
    one head per teacher.

    For student outputs f, the ``decoupled`` objective is τ² KL(p̄^τ ‖ softmax(a/τ)) +
    λ Σ_c p̄_c^τ KL(r_c ‖ softmax_s f_c) with a = logsumexp_s f. Both a and the second term are
    averaged over heads. The ``joint`` objective is the paper's τ² KL(q ‖ softmax(f/τ)), with
    a = τ logsumexp_s(f/τ). The student predicts softmax(a), which equals p̄ at a perfect fit.

    Summing subclass outputs makes the student a mixture model, which helps if the classes have real
    subclasses and hurts otherwise. With ``label_head = "separate"``, subclasses only train the
    hidden layers, so a linear student gets standard distillation. Options set to ``"tuned"`` are
    selected without labels on a validation split of the transfer set.

    ``splitter = "learned"`` is subclass distillation (Müller et al., arXiv 2002.03936): teachers
    are trained with ``teacher.num_subclasses`` outputs per class and release those. With the joint
    objective, the loss is that paper's τ² KL(softmax(z/τ) ‖ softmax(f/τ)) for any β. Changing the
    number of subclasses retrains all teachers, and it only beats LELP if real subclasses exist.
    """

    name: Literal["lelp"] = "lelp"
    split_at: Literal["client", "server"] = Field(
        "client",
        description="Compute pseudo-subclasses on the clients, which send their probabilities "
        "(`client`), or on the server, which receives embeddings (`server`).",
    )
    objective: Literal["decoupled", "joint"] = Field(
        "decoupled",
        description="Use separate class and LELP pseudo-subclass losses, or a single joint loss.",
    )
    label_head: Literal["none", "separate", "tuned"] = Field(
        "tuned",
        description="Predict classes by summing pseudo-subclass outputs (`none`), with a separate "
        "head (`separate`), or select by validation (`tuned`). `objective = 'joint'` needs `none`.",
    )
    num_subclasses: PositiveInt = Field(5, description="Number of pseudo-subclasses per class.")
    beta: PositiveFloat = Field(
        0.25, description="Pseudo-subclass temperature. For the `joint` loss, try temperature / 4."
    )
    temperature: PositiveFloat = Field(4.0, description="Softmax temperature of the class targets.")
    subclass_weight: Annotated[float, Field(ge=0)] | Literal["tuned"] = Field(
        1.0, description="LELP pseudo-subclass loss weight, or `tuned` to select it by validation."
    )
    balanced: bool = Field(
        True, description="Scale down the LELP pseudo-subclass loss if teacher confidence is low."
    )
    splitter: Splitter | Literal["oracle"] = Field(
        "pca", description="Within-class clustering algorithm. The LELP paper uses `pca`."
    )
    null_projection: bool = Field(
        True, description="Project embeddings onto the null space of the teacher's output layer."
    )
    rotation: Rotation = Field(
        "random", description="Rotation of pseudo-subclass PCA axes. `random` evens out variances."
    )

    @model_validator(mode="before")
    @classmethod
    def _default_label_head(cls, settings: dict[str, Any]) -> dict[str, Any]:
        joint = settings.get("objective") == "joint"
        return {"label_head": "none"} | settings if joint else settings

    @model_validator(mode="after")
    def _check_combination(self) -> Self:
        if self.label_head != "none" and self.objective == "joint":
            raise ScenarioError(
                "$key must be 'none' with `objective = 'joint'`, but it is $value.",
                key="label_head",
                value=self.label_head,
            )
        if self.splitter in ("oracle", "learned") and self.split_at != "client":
            message = f"$key must be 'client' with `splitter = {self.splitter!r}`, not $value."
            raise ScenarioError(message, key="split_at", value=self.split_at)
        return self

    @property
    def _default_key(self) -> str:
        """Default name in results, built from the LELP settings, starting with ``lelp/``."""
        default_head = "none" if self.objective == "joint" else "tuned"
        extras = (
            self.splitter if self.splitter != "pca" else None,
            self.weights if self.weights != "size" else None,
            self.class_targets if self.class_targets != "mean" else None,
            "tuned" if self.subclass_weight == "tuned" else None,
            None if self.label_head == default_head else f"label-head-{self.label_head}",
        )
        return "/".join(("lelp", self.split_at, self.objective, *(e for e in extras if e)))

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """Method variants for a grid search over the hyperparameters that are set to "tuned"."""
        grid = SUBCLASS_WEIGHT_GRID if self.subclass_weight == "tuned" else (self.subclass_weight,)
        heads = ("none", "separate") if self.label_head == "tuned" else (self.label_head,)
        choices = [{"subclass_weight": w, "label_head": head} for head in heads for w in grid]
        return tuple(self.model_copy(update=choice) for choice in choices)

    @property
    def requirements(self) -> Requirements:
        """LELP needs teacher pseudo-subclasses or embeddings, and a logit per pseudo-subclass."""
        server_pca = (self.split_at, self.splitter) == ("server", "pca")
        return replace(
            super().requirements,
            follow_ups=self._follow_ups,
            min_embedding_dim=self.num_subclasses if server_pca else 1,
            one_output_per_class=False,
        )

    @property
    def _follow_ups(self) -> tuple[tuple[FollowUpKind, SubclassConfig], ...]:
        """Teacher outputs that LELP requires: pseudo-subclass probabilities, embeddings or none."""
        if self.splitter == "oracle":
            return ()
        if self.split_at == "server":  # clients only apply the null projection
            return (("embeddings", SubclassConfig(1, 1.0, "pca", self.null_projection, "none")),)
        return (("subclasses", self._split),)

    def follow_up_queries(
        self, predictions: Ensemble, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Request LELP pseudo-subclasses or embeddings, sending teachers their mean prediction."""
        if not self._follow_ups:
            return ()
        membership = self.consensus(predictions).astype(np.float16)
        return tuple(FollowUpQuery(kind, split, membership) for kind, split in self._follow_ups)

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> SubclassTargets:
        """Split the teachers' average class probabilities among LELP pseudo-subclasses."""
        consensus = self.consensus(predictions).astype(np.float64)
        conditional, notes = self._conditionals(predictions, space, consensus)
        flat = conditional.reshape(*conditional.shape[:2], -1)
        present: BoolArray = np.logical_and.reduce(np.isfinite(flat), axis=2)
        head_weights = present / np.maximum(present.sum(axis=1, keepdims=True), 1)
        soft = SoftTargets.from_consensus(consensus, self.temperature)
        scale = head_weights[:, :, None, None]
        if self._tempers_subclasses:
            conditional = tempered_subclasses(consensus, conditional, self.beta, self.temperature)
        else:
            scale = soft.soft_probs.double().numpy()[:, None, :, None] * scale
        masses = np.where(present[:, :, None, None], conditional, 0.0) * scale
        incomplete = int((~present).any(axis=1).sum())
        if incomplete:
            text = f"{incomplete} samples are missing the subclasses of at least one teacher."
            notes = (*notes, Notice(text, code="missing_subclasses", count=incomplete))
        subclasses = concat_chunks([masses])
        weight = 1.0 if self.subclass_weight == "tuned" else self.subclass_weight
        if self.balanced:
            weight *= subclass_balance(soft.soft_probs, subclasses, self.temperature)
        # The temperature at which subclass probabilities sum to class probabilities.
        factorized = self.objective == "joint" and not self._tempers_subclasses
        sum_temperature = self.temperature if factorized else 1.0
        separate = self.label_head == "separate"
        return SubclassTargets(
            probs=soft.probs,
            soft_probs=soft.soft_probs,
            subclasses=subclasses,
            weight=float(np.float32(weight)),
            layout=OutputLayout(masses.shape[1], masses.shape[3], sum_temperature, separate),
            notes=notes,
        )

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Return the mean LELP loss, using cross-entropy for KL (they differ by a constant).

        Args:
            logits: Student outputs, shape (batch_size, num_outputs).
            targets: Result of ``build_targets``, for the whole transfer set.
            indices: Transfer set indices of the batch, shape (batch_size,).
        """
        assert isinstance(targets, SubclassTargets)
        if not len(logits):
            return logits.sum()
        outputs = targets.layout.subclass_logits(logits)
        temperature = self.temperature
        p = targets.soft_probs[indices].to(outputs)
        q = targets.subclasses[indices].to(outputs)
        if targets.layout.label_head:
            class_logits = targets.layout.class_logits(logits)
            within = -(q * outputs.log_softmax(dim=3)).sum() / len(outputs)
            class_loss = soft_cross_entropy(class_logits, targets, indices, temperature)
            return class_loss + targets.weight * within
        if self.objective == "joint":
            return joint_cross_entropy(outputs, q, temperature).mean()
        return decoupled_cross_entropy(outputs, p, q, temperature, targets.weight).mean()

    def _conditionals(
        self, predictions: Ensemble, space: LabelSpace, consensus: Float64Array
    ) -> tuple[Float64Array, tuple[str, ...]]:
        """Return LELP's p(pseudo-subclass | class) per sample and head (or NaN), and warnings."""
        if self.splitter == "oracle":
            return oracle_subclasses(predictions, consensus)
        (query,) = self.follow_up_queries(predictions, space)
        if self.split_at == "server":
            return split_embeddings(predictions, query, consensus, self._split), ()
        replies = read_follow_ups(predictions, query)
        return np.stack(replies, axis=1), missing_subclass_warnings(predictions, replies)

    @property
    def _tempers_subclasses(self) -> bool:
        """Whether the KD temperature softens classes and LELP pseudo-subclasses jointly."""
        return self.objective == "joint" and self.splitter == "learned"

    @property
    def _split(self) -> SubclassConfig:
        return SubclassConfig(
            self.num_subclasses,
            self.beta,
            "pca" if self.splitter == "oracle" else self.splitter,
            self.null_projection,
            self.rotation,
        )
