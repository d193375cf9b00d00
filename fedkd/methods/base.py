"""Base class of distillation methods, which define the student's targets and loss.

To add a method, subclass :class:`Method`. For example, save this as ``majority.py``::

    from typing import Annotated, Literal

    import numpy as np
    import torch
    from pydantic import Field
    from torch import Tensor

    from fedkd.aggregation.ensemble import Ensemble
    from fedkd.methods.base import Method, Targets, concat_chunks
    from fedkd.transport.ground_cost import LabelSpace


    class Majority(Method):
        name: Literal["majority"] = "majority"
        smoothing: Annotated[float, Field(ge=0, lt=1)] = 0.1

        def build_targets(self, predictions: Ensemble, space: LabelSpace) -> Targets:
            num_classes, chunks = predictions.num_classes, []
            for probs, weights in self.iter_chunks(predictions):
                votes = np.eye(num_classes)[probs.argmax(axis=2)]  # one-hot, shaped like probs
                chunks.append((weights[..., None] * votes).sum(axis=1))
            fractions = concat_chunks(chunks)
            return Targets((1 - self.smoothing) * fractions + self.smoothing / num_classes)

        def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
            errors = torch.softmax(logits, dim=1) - targets.probs[indices]
            return errors.square().sum(dim=1).mean()  # Brier score

Both are optional: the targets default to the teachers' weighted mean, and the loss to
cross-entropy. Use the method in a scenario with ::

    plugins = ["majority.py"]

    [[method]]
    name = "majority"
    smoothing = 0.2
"""

# `inspect.signature` would evaluate these public annotations, whose types are imported late.
from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, Any, ClassVar, Literal, Self

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float32Array, FloatArray
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.config import AggregationOverride
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.means import mixture
from fedkd.aggregation.weights import WEIGHTINGS, Weighting, WeightingScheme
from fedkd.config import BaseConfig
from fedkd.errors import Notice, ScenarioError
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass_query import FollowUpKind, FollowUpQuery
from fedkd.models.featurized import take_rows
from fedkd.models.output_layout import DEFAULT_LAYOUT, OutputLayout
from fedkd.transport.ground_cost import Geometry, LabelSpace

if TYPE_CHECKING:
    import torch
    from torch import Tensor

WEIGHTS_DESCRIPTION = (
    "Weighting of the teachers' predictions: equal (`uniform`), by training set size (`size`), "
    "or by a prediction's distance from uniform (`norm`) or from the teacher's prediction on "
    "random inputs (`bias`)."
)


@dataclass(frozen=True)
class Targets:
    """The student's training targets on the transfer set. Subclass it if a loss needs more data.

    Attributes:
        probs: Aggregated teacher probabilities, float32, shape (num_samples, num_classes).
        layout: Mapping from the student's outputs to classes.
        notes: Warnings raised while building the targets.
    """

    probs: Tensor
    layout: OutputLayout = DEFAULT_LAYOUT
    notes: tuple[str, ...] = ()

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings to report after the student is trained."""
        return self.notes

    def to(self, device: torch.device) -> Self:
        """Return a copy with all tensor fields moved to ``device``."""
        import torch  # noqa: PLC0415  # not needed for settings

        values: dict[str, Any] = {f.name: getattr(self, f.name) for f in fields(self)}
        for name, value in values.items():
            values[name] = value.to(device) if isinstance(value, torch.Tensor) else value
        return replace(self, **values)


@dataclass(frozen=True, kw_only=True)
class Requirements:
    """A distillation method's requirements, used to refuse conflicting settings before a run.

    Attributes:
        predictions: The form in which the method uses the teachers' probabilities: only their
            weighted "mean" (required for secure aggregation), any "aggregate" of them, or the
            "individual" predictions (which rules out robust aggregates such as the median).
        ground_cost: Whether the method uses the ground cost, which is the matrix of distances
            between classes for optimal transport.
        geometry: Geometry of the ground cost, or None to use ``labels.geometry``.
        follow_ups: Kind and settings of each request for subclasses or embeddings, which a
            :class:`FollowUpMixin` sends after the teachers have predicted.
        one_output_per_class: Whether the student has one output per class, as warm starting needs.
        statistics: Names of the statistics whose totals it reads from ``Ensemble.statistics``. The
            scenario must list them in ``privacy.statistics``.
    """

    predictions: Literal["mean", "aggregate", "individual"] = "aggregate"
    ground_cost: bool = False
    geometry: Geometry | None = None
    follow_ups: tuple[tuple[FollowUpKind, SubclassConfig], ...] = ()
    one_output_per_class: bool = True
    statistics: tuple[str, ...] = ()

    @property
    def releases(self) -> tuple[str, ...]:
        """The kinds of output that clients must send, which the privacy settings must allow.

        "masked" is the additive form of "probabilities", which is enough for their mean.
        """
        first = "masked" if self.predictions == "mean" else "probabilities"
        return (first, *dict.fromkeys(kind for kind, _ in self.follow_ups))


class Method(BaseConfig):
    """A distillation method. Its fields are the keys of a scenario's ``[[method]]`` table."""

    name: str
    weights: WeightingScheme = Field("size", description=WEIGHTS_DESCRIPTION)
    normalize_weights: bool = Field(
        True,
        description="Normalize the teacher weights to sum to 1 on each sample. KNOT's reference "
        "implementation does not.",
    )
    calibration: Literal["auto", "none"] = Field(
        "auto",
        description="Whether to fit the student's temperature and intercepts to what the clients' "
        "validation selected. Without validation, the intercepts match the pooled class "
        "frequencies, and the student keeps the teachers' confidence. "
        "Choose 'none' if a public transfer set has other class frequencies than the clients, and "
        "there are no instance weights.",
    )
    shrinkage: bool | None = Field(
        None,
        description="Whether to shrink the student's logits along the ground cost's minor axes, as "
        "far as independent teachers disagree on them. That needs a `labels.geometry`, four "
        "classes, and a student that no labels validate. By default, only KNOT's `mixture` does, "
        "unless its `calibration` is 'none'.",
    )
    display_name: str | None = Field(
        None, description="Name of this method in results. By default, derived from its settings."
    )
    aggregation: AggregationOverride | None = Field(
        None, description="Overrides of the `[aggregation]` settings for this method."
    )

    def build_targets(self, predictions: Ensemble, space: LabelSpace) -> Targets:
        """Build the student's targets for the whole transfer set.

        The default is the weighted mean of the teachers' probabilities.

        Args:
            predictions: Teacher predictions. Read them in chunks, as they may not fit in memory.
            space: Class names and the ground cost, built with ``requirements.geometry``.
        """
        import torch  # noqa: PLC0415  # not needed for settings

        probs = mixture(predictions, self.weights, normalize=self.normalize_weights)
        return Targets(torch.from_numpy(probs))

    def ensemble(self, predictions: Ensemble, space: LabelSpace) -> Float32Array | None:
        """Return the teacher ensemble's probabilities, shape (num_samples, num_classes).

        This is also called on the test set, where clients only release probabilities. By default it
        therefore returns None if the method needs anything else.

        Args:
            predictions: The teachers' predictions.
            space: The classes and their ground cost.
        """
        if self.requirements.follow_ups:
            return None
        # Evaluation and co-distillation need normalized probabilities.
        method = self.model_copy(update={"normalize_weights": True})
        return checked_targets(method, predictions, space).probs.numpy()

    def combine_anchored(self, predictions: Ensemble, space: LabelSpace) -> Float32Array:
        """Combine the teachers of an anchored round, into shape (num_samples, num_classes).

        Anchored teachers start from the student, so their predictions differ only slightly.
        Override this if the method's usual aggregate would blur such differences. The default is
        :meth:`ensemble` or, if the method only reads the teachers' mean, that mean.

        Args:
            predictions: The teachers' predictions.
            space: The classes and their ground cost.
        """
        own = None if self.requirements.predictions == "mean" else self.ensemble(predictions, space)
        return mixture(predictions, self.weights) if own is None else own

    def loss(self, logits: Tensor, targets: Targets, indices: Tensor) -> Tensor:
        """Compute the scalar loss of a batch. The default is cross-entropy to ``targets.probs``.

        Args:
            logits: Student outputs, float32 or float64, shape (batch_size, num_outputs).
            targets: Result of :meth:`build_targets`, on the device of ``logits``.
            indices: Transfer set indices of the batch, int64 on the CPU, shape (batch_size,).
        """
        return cross_entropy(logits, take_rows(targets.probs, indices))

    @property
    def shrinks(self) -> bool:
        """The setting ``shrinkage``, with the default filled in."""
        return bool(self.shrinkage)

    def shrinks_in(self, space: LabelSpace) -> bool:
        """Return whether it asks for shrinkage in a label space. A one-hot cost has no axes."""
        return self.shrinks and space.geometry != "onehot"

    @property
    def smooth_part(self) -> Method | None:
        """A method with a smooth loss and about the same minimum, or None if none is needed.

        L-BFGS converges slowly where :meth:`loss` is not differentiable. When it trains a student
        on a fixed schedule, it therefore minimizes the smooth loss first.
        """
        return None

    def starting_targets(self, predictions: Ensemble, space: LabelSpace) -> Tensor | None:
        """Return any soft labels, shape (num_samples, num_classes), to fit before :meth:`loss`.

        The student is first trained on them with cross-entropy. Override this if the gradient of
        :meth:`loss` can vanish far from its minimum. The default, None, skips that stage.

        Args:
            predictions: The teachers' predictions.
            space: The classes and their ground cost.
        """
        return None

    def limitations(
        self, *, num_classes: int, num_teachers: int, has_hidden_layer: bool
    ) -> tuple[Notice, ...]:
        """Return the reasons why this method cannot help in a setting, to show before training.

        Args:
            num_classes: Number of classes.
            num_teachers: Number of teachers.
            has_hidden_layer: Whether the student learns a representation, rather than being linear.
        """
        return ()

    def describe_solver(
        self,
        space: LabelSpace,
        *,
        uses_loss: bool,
        has_independent_teachers: bool,
        has_anchored_teachers: bool,
    ) -> str:
        """Name the optimal transport solvers that a run uses, or return "" if it needs none.

        Args:
            space: The classes and their ground cost.
            uses_loss: Whether the student minimizes :meth:`loss`, unlike a scikit-learn estimator.
            has_independent_teachers: Whether :meth:`build_targets` combines teachers.
            has_anchored_teachers: Whether :meth:`combine_anchored` does.
        """
        return ""

    def iter_chunks(self, predictions: Ensemble) -> Iterator[tuple[Float32Array, Float32Array]]:
        """Yield chunks of probs (samples, teachers, classes) and weights (samples, teachers).

        Args:
            predictions: The teachers' predictions, which need not fit in memory.
        """
        chunks = iter_chunks(predictions, self.weights, normalize=self.normalize_weights)
        return ((probs.swapaxes(0, 1), weights.T) for probs, weights in chunks)

    @property
    def weighting(self) -> Weighting:
        """The scheme that ``weights`` names."""
        return WEIGHTINGS[self.weights]

    @property
    def combines_teachers(self) -> bool:
        """Whether the method does more with the teachers' probabilities than take their mean."""
        needs = self.requirements
        is_custom = needs.predictions != "mean" and not needs.follow_ups
        return is_custom or self.weights != "size" or bool(self.aggregation)

    @property
    def key(self) -> str:
        """Name of this method in results, unique within a scenario."""
        overrides = self.aggregation.model_dump(exclude_none=True) if self.aggregation else {}
        parts = [self._default_key, *(f"{key}-{value}" for key, value in overrides.items())]
        if self.shrinkage is not None:
            parts.append("shrunk" if self.shrinkage else "unshrunk")
        return self.display_name or "/".join(parts)

    @property
    def _default_key(self) -> str:
        """Default result name: the method name and any non-default weighting scheme."""
        is_default = self.weights == type(self).model_fields["weights"].default
        return self.name if is_default else f"{self.name}/{self.weights}"

    @property
    def requirements(self) -> Requirements:
        """This method's requirements on teachers and student, checked before a run starts.

        A method that overrides nothing that reads the teachers needs only their mean, and so works
        with secure aggregation.
        """
        readers = ("build_targets", "ensemble", "combine_anchored", "starting_targets")
        is_mean = all(getattr(type(self), name) is getattr(Method, name) for name in readers)
        return Requirements(predictions="mean" if is_mean else "aggregate")


class TunableMixin(ABC):
    """Mixin for methods whose hyperparameters the server selects.

    Attributes:
        quick_tuning: Whether the first candidate is a good default, so that tuning should cost
            little. Trials then use a subsample, and are skipped for a small transfer set or a
            student that is slow to train.
    """

    quick_tuning: ClassVar[bool] = False

    @property
    @abstractmethod
    def tuning_candidates(self) -> tuple[Method, ...]:
        """Hyperparameter variants to compare on a validation split of the transfer set."""

    def trial_method(self, candidate: Method) -> Method:
        """Return the method that is trained to score a candidate: itself or a cheaper proxy."""
        return candidate


class FollowUpMixin(ABC):
    """Mixin for methods that also query the teachers for LELP pseudo-subclasses or embeddings."""

    @abstractmethod
    def follow_up_queries(
        self, predictions: Ensemble, space: LabelSpace
    ) -> tuple[FollowUpQuery, ...]:
        """Build the requests for teacher embeddings or LELP pseudo-subclass probabilities."""


def follow_up_queries(
    method: Method, predictions: Ensemble, space: LabelSpace
) -> tuple[FollowUpQuery, ...]:
    """Return a method's requests to teachers for embeddings or LELP pseudo-subclasses, if any."""
    return method.follow_up_queries(predictions, space) if isinstance(method, FollowUpMixin) else ()


def checked_targets(method: Method, predictions: Ensemble, space: LabelSpace) -> Targets:
    """Build and validate distillation targets. Unnormalized teacher weights are allowed.

    Raises:
        ScenarioError: If ``build_targets`` does not return finite, non-negative ``probs`` of shape
            (num_samples, num_classes).
    """
    import torch  # noqa: PLC0415  # not needed for settings

    targets = method.build_targets(predictions, space)
    probs = getattr(targets, "probs", None)
    shape = (predictions.num_samples, predictions.num_classes)
    if not isinstance(probs, torch.Tensor):
        problem = f"it returned a {type(targets if probs is None else probs).__name__}"
    elif probs.shape != shape:
        problem = f"the shape is {tuple(probs.shape)}"
    elif not 0 <= probs.min() <= probs.max() < torch.inf:
        problem = "some values are negative or not finite"
    else:
        return targets
    hint = "Return `Targets(concat_chunks(chunks))`, with rows that sum to 1."
    if predictions.num_teachers == 1:
        hint += " This must work for one teacher, such as the soft labels of a round."
    raise ScenarioError(
        f"`build_targets` of $key $value must return `Targets` with a probability tensor of shape "
        f"{shape}, but {problem}.",
        key="method",
        value=method.key,
        hint=hint,
    )


def concat_chunks(chunks: Iterable[FloatArray]) -> Tensor:
    """Concatenate arrays along the first axis into one float32 tensor.

    Args:
        chunks: Arrays of shape (chunk_size, ...), which may differ in ``chunk_size``.
    """
    import torch  # noqa: PLC0415  # not needed for settings

    return torch.from_numpy(np.concatenate([chunk.astype(np.float32) for chunk in chunks]))


def cross_entropy(logits: Tensor, probs: Tensor) -> Tensor:
    """Return the mean cross-entropy to the soft labels ``probs``, or 0 for an empty batch.

    Args:
        logits: Student outputs, shape (batch_size, num_classes).
        probs: Soft labels, shape (batch_size, num_classes).
    """
    import torch  # noqa: PLC0415  # not needed for settings

    if not len(logits):
        return logits.sum()
    return torch.nn.functional.cross_entropy(logits, probs.to(logits.dtype))
