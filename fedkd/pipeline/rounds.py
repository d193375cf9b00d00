"""The students of an algorithm's rounds: how they are trained, and what is kept of them."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.methods.anchored_rule import RoundUpdate

TeacherKind = Literal["none", "independent", "anchored"]


@dataclass(frozen=True)
class RoundStudent:
    """The student after a round.

    Its weights stay on disk for as long as the algorithm refers to this very object.

    Attributes:
        folder: Where it is saved.
        logits: Its logits on all queries, shape (num_samples, num_classes).
    """

    folder: Path
    logits: Float64Array


@dataclass(frozen=True)
class Round:
    """One student's entry in the history of a run.

    Attributes:
        student: The student after this round.
        loss: Its blend loss (:attr:`~fedkd.calibration.validation.ValidationSums.loss`), or
            None if no client validated it on any sample.
        teachers: The kind of teachers that predicted, or "none" for the statistics alone.
        scales: The weights of its blend with student 0, or None if no client validated it.
        clipped: The factor below 1 by which each clipped client's change was multiplied.
    """

    student: RoundStudent
    loss: float | None
    teachers: TeacherKind
    scales: Sequence[float] | None = None
    clipped: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class RoundsResult:
    """The final soft labels of an algorithm's rounds, and the students that led to them.

    Attributes:
        history: Student 0, and then one entry per round. Empty if the rounds train no student.
        best: Index of the kept student.
        soft_labels: The targets of the final student, which continues from the kept one, shape
            (num_queries, num_classes).
        head: If the soft labels are those of a linear layer on ``Aggregate.embed``, its "weight",
            shape (num_classes, dim), and its "bias". A student of that form starts from them.
        student: The final student, if it needs no more training. Only its temperature and
            intercepts are then fitted to the soft labels, unless the method has other outputs.
        updates: How anchored rounds weighted their teachers, by the index in ``history``.
        unheard: The clients that have an independent teacher, but do not validate.
    """

    history: tuple[Round, ...]
    best: int
    soft_labels: Float32Array
    head: Mapping[str, Float64Array] | None = None
    student: RoundStudent | None = None
    updates: Mapping[int, RoundUpdate] = field(default_factory=dict)
    unheard: Collection[str] = ()
