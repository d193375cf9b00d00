"""LELP: distillation with pseudo-subclasses for tasks with few classes (Loo et al., 2024).

With few classes, a teacher's probabilities say little about each sample. LELP (Learning Embedding
Linear Projections) therefore splits each class into *pseudo-subclasses* along the main directions
of the teacher's embeddings. The student learns to predict these, and sums them to predict a class.

Clients are asked twice. They first send class probabilities, whose weighted mean is the
*consensus*. The server sends the consensus back in a *follow-up query*, so that all teachers split
the same groups of samples. The splitting is in :mod:`fedkd.losses.subclass`, and the loss in
:mod:`fedkd.losses.lelp`.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import product
from typing import Literal, Self

import numpy as np
from pydantic import Field, model_validator
from torch import Tensor

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd.aggregation.ensemble import Ensemble
from fedkd.config import PositiveFloat, PositiveInt
from fedkd.errors import Notice, ScenarioError
from fedkd.losses.lelp import Objective, decoupled_cross_entropy, joint_cross_entropy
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
from fedkd.methods.kd import ConsensusMethod, SoftTargets
from fedkd.methods.subclass_query import FollowUpKind, FollowUpQuery
from fedkd.methods.subclass_targets import (
    SubclassTargets,
    missing_subclass_warnings,
    oracle_subclasses,
    read_follow_ups,
    split_embeddings,
    subclass_balance,
    tempered_subclasses,
)
from fedkd.models.featurized import take_rows
from fedkd.models.output_layout import OutputLayout
from fedkd.transport.ground_cost import LabelSpace

TUNED_SPLITTERS: tuple[Splitter, ...] = ("pca", "k-means")
# If the objective is tuned too, only each one's first temperature is tried.
TEMPERATURE_GRID: dict[Objective, tuple[float, ...]] = {
    "decoupled": (4.0, 2.0),
    "joint": (1.0, 4.0),
}
NUM_AXES = 5  # default subclasses per class, if they are soft
# Default subclasses per class if assignments are hard, since each then carries less information.
NUM_CLUSTERS = 20
SOFT_BETA = 0.25
HARD_BETA = 1e-6  # releases only the nearest center, and not the distances to all of them
MAX_FEW_CLASSES = 10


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

    By default, the splitter, objective and temperature are selected together, without labels, on
    held-out transfer samples. Clients therefore release two splits of each class: soft PCA
    subclasses and the index of the nearest k-means center. Both are declared in ``requirements``.

    Summing subclass outputs makes the student a mixture model, which helps if the classes have real
    subclasses.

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
    objective: Literal["tuned", "decoupled", "joint"] = Field(
        "tuned",
        description="Use separate class and LELP pseudo-subclass losses (`decoupled`), the paper's "
        "single loss (`joint`), or select one on held-out transfer samples (`tuned`).",
    )
    num_subclasses: PositiveInt | None = Field(
        None,
        description="Number of pseudo-subclasses per class. The default is 20 for the `k-means` "
        "and `random` splitters and 5 for the others.",
    )
    beta: PositiveFloat | None = Field(
        None,
        description="Pseudo-subclass temperature. By default, `k-means` assigns each sample to one "
        "cluster, and the other splitters use 0.25. For the `joint` loss, try temperature / 4.",
    )
    temperature: PositiveFloat | None = Field(
        None,
        description="Softmax temperature of the class targets. By default, it is 4 for the "
        "`decoupled` and 1 for the `joint` candidate. If `objective` is set, 2 or 4 is also tried.",
    )
    splitter: Splitter | Literal["tuned", "oracle"] = Field(
        "tuned",
        description="Within-class clustering algorithm. The LELP paper uses `pca`. With `tuned`, "
        "clients release both `pca` and `k-means` subclasses, and the server selects one.",
    )
    null_projection: bool = Field(
        True, description="Project embeddings onto the null space of the teacher's output layer."
    )
    rotation: Rotation = Field(
        "random", description="Rotation of pseudo-subclass PCA axes. `random` evens out variances."
    )

    @model_validator(mode="after")
    def _check_combination(self) -> Self:
        if self.splitter in ("oracle", "learned") and self.split_at != "client":
            message = f"$key must be 'client' with `splitter = {self.splitter!r}`, not $value."
            raise ScenarioError(message, key="split_at", value=self.split_at)
        return self

    @property
    def _default_key(self) -> str:
        """Default name in results, built from the LELP settings, starting with ``lelp/``."""
        extras = (
            self.objective if self.objective != "tuned" else None,
            self.splitter if self.splitter != "tuned" else None,
            self.weights if self.weights != "size" else None,
        )
        return "/".join(("lelp", self.split_at, *(e for e in extras if e)))

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """One copy of this method per splitter, objective and temperature to try: at most four."""
        return tuple(
            self.model_copy(update={"splitter": splitter, "objective": loss, "temperature": tau})
            for splitter, (loss, tau) in product(self._splitters, self._losses)
        )

    @property
    def requirements(self) -> Requirements:
        """LELP needs teacher pseudo-subclasses or embeddings, and a logit per pseudo-subclass."""
        server_pca = self.split_at == "server" and "pca" in self._splitters
        return replace(
            super().requirements,
            follow_ups=self._follow_ups,
            min_embedding_dim=self._split("pca").subclasses if server_pca else 1,
            one_output_per_class=False,
        )

    def limitations(
        self, *, num_classes: int, num_teachers: int, has_hidden_layer: bool
    ) -> tuple[Notice, ...]:
        """Warn about a linear student and about a task with many classes."""
        notes = []
        if not has_hidden_layer:
            text = (
                f"{self.key}: the student has no hidden layer for the subclasses to shape, so "
                "expect little gain over `kd`. Set `student.hidden_size`, or use `kd`."
            )
            notes.append(Notice(text, code="no_hidden_layer", shareable=True, method=self.key))
        if num_classes > MAX_FEW_CLASSES:
            text = (
                f"{self.key}: with {num_classes} classes, soft labels already carry most of what "
                "subclasses would add. `kd` should do as well, and clients would release less."
            )
            notes.append(Notice(text, code="too_many_classes", shareable=True, method=self.key))
        return tuple(notes)

    def follow_up_queries(
        self, predictions: Ensemble, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Request LELP pseudo-subclasses or embeddings, sending teachers their mean prediction."""
        if not self._follow_ups:
            return ()
        membership = self.consensus(predictions).astype(np.float16)
        return tuple(FollowUpQuery(kind, split, membership) for kind, split in self._follow_ups)

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> SubclassTargets:
        """Split the teachers' average class probabilities among LELP pseudo-subclasses.

        Settings that have not been tuned yet are those of the first candidate.
        """
        objective, temperature = self._losses[0]
        consensus = self.consensus(predictions).astype(np.float64)
        conditional, notes = self._conditionals(predictions, space, consensus)
        flat = conditional.reshape(*conditional.shape[:2], -1)
        present: BoolArray = np.logical_and.reduce(np.isfinite(flat), axis=2)
        head_weights = present / np.maximum(present.sum(axis=1, keepdims=True), 1)
        soft = SoftTargets.from_consensus(consensus, temperature)
        scale = head_weights[:, :, None, None]
        if self._tempers_subclasses:
            beta = self._split("learned").beta
            conditional = tempered_subclasses(consensus, conditional, beta, temperature)
        else:
            scale = soft.soft_probs.double().numpy()[:, None, :, None] * scale
        masses = np.where(present[:, :, None, None], conditional, 0.0) * scale
        incomplete = int((~present).any(axis=1).sum())
        if incomplete:
            text = f"{incomplete} samples are missing the subclasses of at least one teacher."
            notes = (*notes, Notice(text, code="missing_subclasses", count=incomplete))
        subclasses = concat_chunks([masses])
        weight = subclass_balance(soft.soft_probs, subclasses, temperature)
        # The temperature at which subclass probabilities sum to class probabilities.
        factorized = objective == "joint" and not self._tempers_subclasses
        sum_temperature = temperature if factorized else 1.0
        return SubclassTargets(
            probs=soft.probs,
            soft_probs=soft.soft_probs,
            subclasses=subclasses,
            weight=float(np.float32(weight)),
            layout=OutputLayout(masses.shape[1], masses.shape[3], sum_temperature),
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
        objective, temperature = self._losses[0]
        p = take_rows(targets.soft_probs, indices).to(outputs)
        q = take_rows(targets.subclasses, indices).to(outputs)
        if objective == "joint":
            return joint_cross_entropy(outputs, q, temperature).mean()
        return decoupled_cross_entropy(outputs, p, q, temperature, targets.weight).mean()

    def _conditionals(
        self, predictions: Ensemble, space: LabelSpace, consensus: Float64Array
    ) -> tuple[Float64Array, tuple[str, ...]]:
        """Return LELP's p(pseudo-subclass | class) per sample and head (or NaN), and warnings."""
        splitter = self._splitters[0]
        if splitter == "oracle":
            return oracle_subclasses(predictions, consensus)
        query = self.follow_up_queries(predictions, space)[0]
        if self.split_at == "server":
            return split_embeddings(predictions, query, consensus, self._split(splitter)), ()
        replies = read_follow_ups(predictions, query)
        return np.stack(replies, axis=1), missing_subclass_warnings(replies, space.names)

    @property
    def _follow_ups(self) -> tuple[tuple[FollowUpKind, SubclassConfig], ...]:
        """Teacher outputs that LELP requires: pseudo-subclass probabilities, embeddings or none."""
        if self.split_at == "server":  # clients only apply the null projection
            return (("embeddings", SubclassConfig(1, 1.0, "pca", self.null_projection, "none")),)
        return tuple(("subclasses", self._split(s)) for s in self._splitters if s != "oracle")

    @property
    def _splitters(self) -> tuple[Splitter | Literal["oracle"], ...]:
        """The splitters to try."""
        return TUNED_SPLITTERS if self.splitter == "tuned" else (self.splitter,)

    @property
    def _losses(self) -> list[tuple[Objective, float]]:
        """The pairs of objective and temperature to try."""
        if self.objective == "tuned":
            return [(name, self.temperature or grid[0]) for name, grid in TEMPERATURE_GRID.items()]
        grid = TEMPERATURE_GRID[self.objective] if self.temperature is None else (self.temperature,)
        return [(self.objective, temperature) for temperature in grid]

    @property
    def _tempers_subclasses(self) -> bool:
        """Whether the KD temperature softens classes and LELP pseudo-subclasses jointly."""
        return self.objective == "joint" and self.splitter == "learned"

    def _split(self, splitter: Splitter) -> SubclassConfig:
        """Return a splitter's settings, with its defaults filled in."""
        default_count = NUM_CLUSTERS if splitter in ("k-means", "random") else NUM_AXES
        return SubclassConfig(
            self.num_subclasses or default_count,
            self.beta or (HARD_BETA if splitter == "k-means" else SOFT_BETA),
            splitter,
            self.null_projection,
            self.rotation,
        )
