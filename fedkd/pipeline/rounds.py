"""The students of an algorithm's rounds: how they are trained, and what is kept of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from fedkd._utils.arrays import Float32Array, Float64Array, Int64Array
from fedkd.aggregation.ensemble import Ensemble
from fedkd.calibration.validation import MIN_HELD_OUT_SAMPLES, VALIDATION_FRACTION
from fedkd.data.types.base import Inputs
from fedkd.methods.base import Method
from fedkd.transport.ground_cost import LabelSpace

UNANSWERED = "discarded: too few replies"

Teachers = Literal["none", "independent", "anchored"]


def can_validate(num_samples: int, num_folds: int | None = None) -> bool:
    """Return whether clients with this total, or any folds of it, hold out enough to judge."""
    num_train = num_samples - num_samples / num_folds if num_folds else num_samples
    return VALIDATION_FRACTION * num_train >= MIN_HELD_OUT_SAMPLES


@dataclass(frozen=True)
class RoundStudent:
    """The student after a round.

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
        loss: :attr:`ValidationSums.loss`, or None if no client validated it.
        teachers: The kind of teachers that predicted, or "none" for the statistics alone.
        scales: The weights of its blend with student 0, or None if no client validated it.
    """

    student: RoundStudent
    loss: float | None
    teachers: Teachers
    scales: Sequence[float] | None = None


@dataclass(frozen=True)
class Selection:
    """The hyperparameters that validation selected in the folds, for a refit on all samples.

    The defaults apply if no fold could validate: one round, and the prior mean of the scales.

    Attributes:
        best: Index of the student to keep.
        scales: The weights of its logits and of student 0's.
        loss: The mean held-out loss of the students that the folds kept, in nats.
    """

    best: int = 1
    scales: Sequence[float] = (0.5, 0.5)
    loss: float | None = None


@dataclass(frozen=True)
class RoundsResult:
    """The outcome of an algorithm that has a global student.

    Attributes:
        history: Student 0, and then one entry per round. Empty if the rounds train no student.
        best: Index of the kept student.
        soft_labels: The calibrated blend of that student and student 0 on all queries, shape
            (num_samples, num_classes).
    """

    history: tuple[Round, ...]
    best: int
    soft_labels: Float32Array


Refit = Callable[[int, Ensemble, Int64Array | None, RoundStudent | None], RoundStudent]
"""Trains the student of a round on an ensemble, on some or all rows, from an earlier student."""


@dataclass(frozen=True)
class Distiller:
    """Trains the students of an algorithm's rounds, with the run's main method.

    Attributes:
        starts: What the first students can learn from: the generator's classifier as "none", the
            "independent" teachers, or both in that order.
        refit: Trains and saves one student. A resumed run gets the saved one.
        queries: The samples that students learn on.
        method: The method, which also combines the teachers of each round.
        space: Its classes and ground cost.
        selection: What cross-validation selected, if the run has folds.
    """

    starts: Mapping[Teachers, Ensemble]
    refit: Refit
    queries: Inputs
    method: Method
    space: LabelSpace
    selection: Selection = field(default_factory=Selection)
