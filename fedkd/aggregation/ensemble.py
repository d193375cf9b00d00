"""The interface through which aggregation reads predictions, whether in memory or on disk."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal, Self

import numpy as np

from fedkd._utils.arrays import (
    BoolArray,
    Float32Array,
    Float64Array,
    FloatArray,
    GenericArray,
    Int64Array,
)

PROB_FLOOR = 1e-6  # added to every probability, so that logarithms are finite


def smooth_probs(probs: GenericArray, prior_factors: Float64Array | None = None) -> Float64Array:
    """Add 1e-6 to a teacher's probabilities, apply any class prior correction and renormalize.

    ``probs`` has shape (num_samples, num_classes) and ``prior_factors`` has shape (num_classes,).
    The server computes the same values in float32 in :func:`fedkd.aggregation.chunks.read_teacher`.
    """
    floored = np.asarray(probs, np.float64) + PROB_FLOOR
    if prior_factors is not None:
        floored *= prior_factors
    return np.asarray(floored / floored.sum(axis=-1, keepdims=True), np.float64)


def correct_bias(
    bias: Float64Array | None, prior_factors: Float64Array | None
) -> Float64Array | None:
    """Correct each teacher's mean prediction on random inputs for its class prior.

    Args:
        bias: Mean predictions, shape (num_teachers, num_classes) or (num_classes,), or None.
        prior_factors: Correction factors of the same shape, or None for no correction.
    """
    return bias if bias is None or prior_factors is None else smooth_probs(bias, prior_factors)


def has_secure_sum(coverage: FloatArray) -> bool:
    """Return whether a teacher has only a fraction of some class, as a secure sum does."""
    return bool(((coverage > 0) & (coverage < 1)).any())


def list_groups(nesting: Int64Array) -> BoolArray:
    """Mark the classes of each output that has several, given one teacher's :mod:`.nesting`.

    Example:
        >>> list_groups(np.array([2, -1, 2, 3])).astype(int).tolist()
        [[1, 0, 1, 0]]
    """
    heads = np.flatnonzero(np.bincount(nesting[nesting >= 0]) > 1)
    return np.asarray(nesting == heads[:, None])


@dataclass(frozen=True)
class AddedTeacher:
    """The predictions of a model on the server, which joins the clients' teachers.

    Attributes:
        name: A name that no client has.
        probs: Class probabilities, shape (num_samples, num_classes).
        num_samples: Size of its training set.
        bias: Its mean prediction on random inputs, shape (num_classes,), if that is needed.
        weights: Its instance weights, shape (num_samples,), if the others have some already.
        prior_factors: The same for its prior correction, shape (num_classes,).
        classes: Whether it has each class, shape (num_classes,). By default, it has all.
    """

    name: str
    probs: Float64Array
    num_samples: float
    bias: Float64Array | None = None
    weights: Float64Array | None = None
    prior_factors: Float64Array | None = None
    classes: BoolArray | bool = True


@dataclass(frozen=True)
class Consensus:
    """What teachers with different classes say together; see :mod:`.class_sets`.

    Attributes:
        probs: Class probabilities, shape (num_samples, num_classes).
        factors: The correction of each teacher's own odds, shape (num_teachers, num_classes).
        coverage: That of the teachers and then any parent, with ones for an undeclared class,
            and zeros for a resolved one.
        nesting: Their declared and found :mod:`.nesting`, of the same shape.
        contradictions: As in :class:`.class_claims.Confirmation`.
        may_be_nested: Whether a class in a secure sum takes the samples of several others.
        doubtful: The likely members of each class that looks coarse, but is not resolved.
    """

    probs: Float32Array
    factors: Float32Array
    coverage: Float32Array
    nesting: Int64Array
    contradictions: tuple[tuple[int, int, int], ...] = ()
    may_be_nested: bool = False
    doubtful: Mapping[int, list[int]] = field(default_factory=dict)

    @property
    def is_resolved(self) -> BoolArray:
        """Mark the classes that finer ones replace, shape (num_classes,)."""
        return np.asarray(~self.coverage.any(axis=0))

    def complete(self, probs: Float32Array, teacher_index: int, rows: slice) -> Float32Array:
        """Keep a teacher's odds among its own classes, and fill in all else.

        Args:
            probs: Its positive probabilities for the ``rows``, shape (chunk_size, num_classes).
            teacher_index: The teacher.
            rows: The samples.
        """
        has_class = self.coverage[teacher_index] == 1
        completed = self.probs[rows].copy()
        own = probs * self.factors[teacher_index]
        for members in list_groups(self.nesting[teacher_index]):
            parts = completed[:, members] / completed[:, members].sum(axis=1, keepdims=True)
            own[:, members] = own[:, members].sum(axis=1, keepdims=True) * parts
        own = own[:, has_class]
        mass = completed[:, has_class].sum(axis=1, keepdims=True)
        completed[:, has_class] = own / own.sum(axis=1, keepdims=True) * mass
        return completed


@dataclass(frozen=True)
class Ensemble(ABC):
    """Teacher predictions on a public dataset, with lazy corrections, e.g. for class priors.

    Attributes:
        num_samples: Size of the public dataset.
        num_classes: Number of classes.
        client_sizes: Training set sizes n_k, shape (num_teachers,).
        bias: Optional mean predictions b_k on random inputs, shape (num_teachers, num_classes).
        odds: Open-set odds, shape (num_teachers, num_samples), or None if no teacher has any.
        class_counts: Relative class counts, shape (num_teachers, num_classes); zero if unknown.
        mask: Available predictions, shape (num_teachers, num_samples), or None if all are. Missing
            predictions are read as uniform and must get zero weight.
        coverage: Whether each teacher has each class, shape (num_teachers, num_classes), or None if
            none lacks any. For a secure sum, it is the weight of the members that have the class.
        nesting: The :mod:`.nesting` that the teachers declare, if any.
        consensus: What fills in the classes that a teacher lacks, once they are merged.
        prior_factors: Prior-correction factors, shape (num_teachers, num_classes), if any.
        prior_strength: Exponent of the prior correction, from 0 to 1.
        trust_weights: Weight multipliers, shape (num_teachers,).
        robust: Byzantine-robust aggregation rule that replaces the weighted mean.
        num_augmented: Number of trailing samples that were generated by data augmentation.
        class_scales: Calibration of the odds; see :mod:`fedkd.aggregation.instance_weights`.
        instance_weights: The resulting weight multipliers, shape (num_teachers, num_samples).
        class_prior: Pooled class counts or frequencies, shape (num_classes,), if they are known
            apart from the teachers. Students are calibrated to them.
        class_prior_variance: Variance of the DP noise in each of these frequencies.
        is_stratified: Whether the samples were drawn with these frequencies.
        statistics: The totals of the statistics in the method's ``Requirements``, by name. Each has
            its declared arrays, and the standard deviation of their DP noise as "_stddev".
        soft_labels: The result of anchored rounds, shape (num_samples, num_classes), if any. Every
            teacher is then read as predicting these, so that any method can distill them.
        is_validated: Whether the clients' labels have checked the confidence of those.
        axis_variances: For a method that shrinks its student, what the teachers disagree on; see
            :func:`fedkd.calibration.shrinkage.axis_variances`.
    """

    num_samples: int
    num_classes: int
    client_sizes: Float64Array
    bias: Float64Array | None = None
    odds: FloatArray | None = None
    class_counts: Float64Array | None = None
    mask: BoolArray | None = None
    coverage: Float64Array | None = None
    nesting: Int64Array | None = None
    consensus: Consensus | None = None
    prior_factors: Float64Array | None = None
    prior_strength: float = 0.0
    trust_weights: Float64Array | None = None
    robust: Literal["none", "median"] = "none"
    num_augmented: int = 0
    class_scales: Float64Array | None = None
    instance_weights: Float32Array | None = None
    class_prior: Float64Array | None = None
    class_prior_variance: float = 0.0
    is_stratified: bool = False
    statistics: dict[str, dict[str, Float64Array]] = field(default_factory=dict)
    soft_labels: Float32Array | None = None
    is_validated: bool = True
    axis_variances: Float64Array | None = None

    @property
    def num_teachers(self) -> int:
        """Number of teachers."""
        return len(self.client_sizes)

    @property
    def teacher_names(self) -> tuple[str, ...]:
        """Names of the teachers, for warnings and seeds. By default, indices."""
        return tuple(map(str, range(self.num_teachers)))

    @property
    def is_nested(self) -> bool:
        """Whether the merged teachers have an output that includes several classes."""
        if (merged := self.consensus) is None:
            return False
        has_groups = any(len(list_groups(row)) for row in merged.nesting)
        return has_groups or bool(merged.is_resolved.any())

    @property
    def scratch_dir(self) -> Path | None:
        """Directory for targets that do not fit in memory, or None for the system's default."""
        return None

    @abstractmethod
    def read(self, teacher_index: int, rows: slice) -> Float32Array:
        """Return a copy of a teacher's raw probabilities, shape (chunk_size, num_classes)."""

    @abstractmethod
    def follow_up(self, teacher_index: int, name: str) -> GenericArray:
        """Return a teacher's response to the ``FollowUpQuery`` with this name, NaN where missing.

        Embeddings have shape (num_samples, dim), and LELP pseudo-subclass probabilities have shape
        (num_samples, num_classes, num_subclasses).
        """

    def with_teacher(self, teacher: AddedTeacher) -> Self:
        """Return a copy with another teacher, which has no odds, class counts or follow-ups."""
        index, changes = self._store(teacher)

        def insert(rows: Any, row: Any) -> Any:
            return None if rows is None else np.insert(rows, index, row, axis=0)

        return replace(
            self,
            client_sizes=insert(self.client_sizes, teacher.num_samples),
            bias=insert(self.bias, teacher.bias),
            odds=insert(self.odds, 1),
            class_counts=insert(self.class_counts, 0),
            mask=insert(self.mask, True),
            coverage=insert(self.coverage, teacher.classes),
            nesting=insert(self.nesting, -1),
            instance_weights=insert(self.instance_weights, teacher.weights),
            prior_factors=insert(self.prior_factors, teacher.prior_factors),
            **changes,
        )

    def with_soft_labels(self, probs: Float32Array) -> Self:
        """Return a copy with ``soft_labels``, shape (num_samples, num_classes), on every sample."""
        positive = probs.clip(min=np.finfo(np.float32).tiny)
        return replace(self, soft_labels=positive, mask=None, instance_weights=None, robust="none")

    @abstractmethod
    def _store(self, teacher: AddedTeacher) -> tuple[int, dict[str, Any]]:
        """Keep a new teacher's probabilities; return its index and the fields that change."""

    def read_mask(self, rows: slice) -> Float32Array:
        """Return a 0/1 mask of available predictions, shape (num_teachers, num_samples)."""
        if self.mask is None:
            return np.ones((self.num_teachers, rows.stop - rows.start), np.float32)
        return self.mask[:, rows].astype(np.float32)


@dataclass(frozen=True)
class ArrayEnsemble(Ensemble):
    """An ensemble in memory.

    Attributes:
        probs: Class probabilities, shape (num_samples, num_teachers, num_classes).
        names: Names of the teachers. By default, their indices.
        follow_ups: Each teacher's response to a follow-up query, by the name of the query.
    """

    probs: FloatArray = field(kw_only=True)
    names: tuple[str, ...] = field(default=(), kw_only=True)
    follow_ups: Mapping[str, Sequence[GenericArray]] = field(default_factory=dict, kw_only=True)

    @property
    def teacher_names(self) -> tuple[str, ...]:
        """The given ``names``, or else the teachers' indices."""
        return self.names or super().teacher_names

    def follow_up(self, teacher_index: int, name: str) -> GenericArray:
        """Look up a teacher's embeddings or LELP pseudo-subclass probabilities."""
        return self.follow_ups[name][teacher_index]

    def read(self, teacher_index: int, rows: slice) -> Float32Array:
        """Copy a teacher's probabilities from the array."""
        return np.array(self.probs[rows, teacher_index], np.float32, order="C")

    def _store(self, teacher: AddedTeacher) -> tuple[int, dict[str, Any]]:
        probs = np.insert(self.probs, 0, teacher.probs, axis=1)
        return 0, {"probs": probs, "names": (teacher.name, *self.teacher_names)}
