"""LELP: distillation with pseudo-subclasses for tasks with few classes (Loo et al., 2024).

With few classes, a teacher's probabilities say little about each sample. LELP (Learning Embedding
Linear Projections) therefore splits each class into *pseudo-subclasses* by clustering the
teacher's embeddings. The student learns to predict these, and sums them to predict a class.

Clients are asked twice. They first send class probabilities, whose weighted mean is the
*consensus*. The server sends the consensus back in a *follow-up query*, so that all teachers split
the same groups of samples. The splitting is in :mod:`fedkd.losses.subclass`, and the loss in
:mod:`fedkd.losses.lelp`.
"""

from dataclasses import dataclass, replace
from typing import Literal, Self

import numpy as np
import torch
from pydantic import Field, model_validator
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation.ensemble import Ensemble
from fedkd.config import PositiveFloat, PositiveInt
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice, ScenarioError
from fedkd.losses.kd import soften
from fedkd.losses.lelp import joint_cross_entropy
from fedkd.losses.subclass.assignment import Splitter, SubclassConfig
from fedkd.methods.base import (
    FollowUpMixin,
    Method,
    Requirements,
    Targets,
    TunableMixin,
    concat_chunks,
)
from fedkd.methods.kd import KD, ConsensusMethod
from fedkd.methods.subclass_query import FollowUpQuery
from fedkd.models.featurized import take_rows
from fedkd.models.output_layout import OutputLayout
from fedkd.transport.ground_cost import LabelSpace

NUM_AXES = 5  # default subclasses per class, if they are soft
# Default subclasses per class if assignments are hard, since each then carries less information.
NUM_CLUSTERS = 20
SOFT_BETA = 0.25
HARD_BETA = 1e-6  # releases only the nearest center, and not the distances to all of them
MAX_FEW_CLASSES = 10


@dataclass(frozen=True, kw_only=True)
class SubclassTargets(Targets):
    """Soft class targets and their split into LELP pseudo-subclasses.

    Attributes:
        subclasses: Subclass targets q, shape (num_samples, num_heads, num_classes, num_subclasses).
            Over heads and subclasses, they sum to ``probs``, softened by the method's temperature.
            The head of a teacher that did not answer for a sample is 0.
    """

    subclasses: Tensor


class LELP(ConsensusMethod, TunableMixin, FollowUpMixin):
    """Distillation with pseudo-subclasses derived from teacher embeddings (Loo et al., 2024).

    Each client splits every class of the transfer set into subclasses, and releases
    r = p(subclass | class) for each sample. By default, that is the nearest of 20 k-means centers
    in its teacher's embeddings. With the consensus p̄, the student's outputs f minimize
    τ² KL(p̄^τ ⊗ r ‖ softmax(f/τ)) (arXiv 2409.20449, section 3).

    The paper uses one teacher. Subclasses of different teachers are not aligned, so the student has
    one head per teacher. It predicts softmax(a), where a = τ logsumexp_s(f/τ), averaged over the
    heads. That equals p̄ at a perfect fit.

    Subclasses help if the classes really hide several topics, and can hurt otherwise. With the
    default splitter, the server therefore compares them with plain distillation on held-out
    transfer samples, without labels, and delivers the ``kd`` student if that wins.

    Example:
        >>> [candidate.key for candidate in LELP().tuning_candidates]
        ['lelp', 'kd']
    """

    name: Literal["lelp"] = "lelp"
    splitter: Splitter = Field(
        "k-means",
        description="How clients split each class. `k-means` falls back to plain distillation if "
        "that does better on held-out transfer samples. `pca` is the paper's setting, and `random` "
        "a control without information. These two never fall back.",
    )
    num_subclasses: PositiveInt | None = Field(
        None,
        description="Number of pseudo-subclasses per class. The default is 20, or 5 for `pca`.",
    )
    beta: PositiveFloat | None = Field(
        None,
        description="Temperature of the pseudo-subclass probabilities. By default, `k-means` "
        "assigns each sample to one cluster, and `pca` uses 0.25. `random` has none.",
    )
    temperature: PositiveFloat = Field(1.0, description="Softmax temperature of LELP's loss.")

    @model_validator(mode="after")
    def _check_beta(self) -> Self:
        if self.splitter == "random" and self.beta is not None:
            message = "$key is $value, but random subclasses have no temperature."
            raise ScenarioError(message, key="beta", value=self.beta, hint="Remove it.")
        return self

    @property
    def _default_key(self) -> str:
        """Default result name: ``lelp`` and any non-default splitter and weighting scheme."""
        splitter = None if self.splitter == "k-means" else self.splitter
        scheme = None if self.weights == "size" else self.weights
        return "/".join(("lelp", *(part for part in (splitter, scheme) if part)))

    @property
    def tuning_candidates(self) -> tuple[Method, ...]:
        """This method and, unless its splitter serves as a control, plain distillation."""
        if self.splitter != "k-means":
            return (self,)
        shared = ConsensusMethod.model_fields.keys() - {"name", "display_name"}
        return self, KD().model_copy(update={key: getattr(self, key) for key in shared})

    def trial_method(self, candidate: Method) -> Method:
        """Use the same temperature in both trials, so that only the subclasses differ."""
        return candidate.model_copy(update={"temperature": self.temperature})

    @property
    def requirements(self) -> Requirements:
        """LELP needs the teachers' pseudo-subclasses, and a student with a logit for each."""
        return replace(
            super().requirements,
            follow_ups=(("subclasses", self.split),),
            one_output_per_class=False,
        )

    @property
    def split(self) -> SubclassConfig:
        """How clients split the classes, with the splitter's defaults filled in."""
        return SubclassConfig(
            self.num_subclasses or (NUM_AXES if self.splitter == "pca" else NUM_CLUSTERS),
            self.beta or (HARD_BETA if self.splitter == "k-means" else SOFT_BETA),
            self.splitter,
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
                "subclasses would add. `kd` should do as well, and sites would release less."
            )
            notes.append(Notice(text, code="too_many_classes", shareable=True, method=self.key))
        return tuple(notes)

    def follow_up_queries(
        self, predictions: Ensemble, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Request LELP pseudo-subclasses, sending the teachers their mean prediction."""
        membership = self.consensus(predictions).astype(np.float16)
        return (FollowUpQuery("subclasses", self.split, membership),)

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> SubclassTargets:
        """Split the teachers' average class probabilities among LELP pseudo-subclasses."""
        (query,) = self.follow_up_queries(predictions, space)
        replies = [predictions.follow_up(i, query.name) for i in range(predictions.num_teachers)]
        conditional = np.stack(replies, axis=1, dtype=np.float64)
        notes = _too_few_subclasses(conditional, space)
        present = np.asarray(np.isfinite(conditional).all(axis=(2, 3)))
        if incomplete := int((~present).any(axis=1).sum()):
            text = f"{incomplete} samples are missing the subclasses of at least one teacher."
            notes = (*notes, Notice(text, code="missing_subclasses", count=incomplete))
        head_weights = present / np.maximum(present.sum(axis=1, keepdims=True), 1)
        probs = torch.from_numpy(self.consensus(predictions)).float()
        soft_probs = soften(probs, self.temperature).double().numpy()
        scale = soft_probs[:, None, :, None] * head_weights[:, :, None, None]
        masses = np.where(present[:, :, None, None], conditional, 0.0) * scale
        return SubclassTargets(
            probs=probs,
            subclasses=concat_chunks([masses]),
            layout=OutputLayout(masses.shape[1], masses.shape[3], self.temperature),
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
        q = take_rows(targets.subclasses, indices).to(outputs)
        return joint_cross_entropy(outputs, q, self.temperature).mean()


def _too_few_subclasses(conditional: Float64Array, space: LabelSpace) -> tuple[Notice, ...]:
    """Return one warning if any classes have too few samples for all LELP pseudo-subclasses.

    Args:
        conditional: The teachers' subclass probabilities, NaN where missing,
            shape (num_samples, num_teachers, num_classes, num_subclasses).
        space: The classes.
    """
    num_subclasses = conditional.shape[3]
    counts = (conditional > 0).any(axis=0).sum(axis=2)
    is_short = ((counts > 0) & (counts < num_subclasses)).any(axis=0)
    names = [space.names[label] for label in np.flatnonzero(is_short).tolist()]
    if not names:
        return ()
    text = (
        f"These classes have too few transfer samples for {num_subclasses} subclasses, and get "
        f"fewer: {format_truncated(names)}. Lower `num_subclasses` or use a larger transfer set."
    )
    return (Notice(text, code="too_few_subclasses", classes=names),)
