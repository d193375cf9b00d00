"""Anchored rounds: correct the student with the clients' data until validation stops improving.

::

    student 0 ─► validation ─► [ teachers' probabilities ─► targets ─► student ─► validation ]
                 (clients)       (clients)                                        (clients)

The result is a set of soft labels, from which every method distills its final student.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Protocol

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, Int64Array, softmax
from fedkd.aggregation.anchored import (
    ANCHOR_TEMPERATURE,
    STEP_SIZE,
    anchored_targets,
    bound_change,
)
from fedkd.aggregation.chunks import iter_chunks, weighted_sum
from fedkd.aggregation.ensemble import Ensemble
from fedkd.calibration.validation import VALIDATION_FRACTION, ValidationSums
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.settings import PipelineSettings, RoundSettings, query_range

MIN_HELD_OUT_SAMPLES = 20  # over all clients; with fewer, validation would pick rounds at random
_TINY = 1e-300

Validation = Mapping[str, ValidationSums]
"""The clients' sums by name, or their secure sum under one name."""


@dataclass(frozen=True)
class Roster:
    """The clients that take part in anchored rounds.

    Attributes:
        sizes: The number of samples of each.
        others: The clients that only answer one round, such as those with ready-made teachers.
        has_corrections: Whether any teacher has another architecture than the student.
    """

    sizes: Mapping[str, int]
    others: Collection[str] = ()
    has_corrections: bool = False

    @property
    def can_validate(self) -> bool:
        """Whether these clients hold out enough samples to judge a round."""
        return VALIDATION_FRACTION * sum(self.sizes.values()) >= MIN_HELD_OUT_SAMPLES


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
class Reply:
    """The probabilities of one anchored teacher, or the mean over a secure sum of them.

    Attributes:
        clients: Whose they are.
        probs: Probabilities at ``ANCHOR_TEMPERATURE``, shape (num_queries, num_classes).
        dtype: The type to which each client rounded them.
    """

    clients: Collection[str]
    probs: FloatArray
    dtype: str


class AnchoredCollector(Protocol):
    """Sends students to the clients, and collects and validates their replies."""

    def validate(self, index: int, student: RoundStudent) -> Validation:
        """Send student ``index`` to the clients, and return the sums of those that reply."""

    def teach(self, index: int, sizes: Mapping[str, int], rows: range) -> Iterable[Reply]:
        """Have clients train on the student of round ``index`` − 1 and predict these queries."""

    def warn(self, notice: Notice) -> None:
        """Show a warning to the user."""


@dataclass(frozen=True)
class Anchoring:
    """The clients' side of anchored rounds."""

    roster: Roster
    collector: AnchoredCollector


@dataclass(frozen=True)
class Round:
    """One student's entry in the history of a run.

    Attributes:
        student: The student after this round.
        loss: :attr:`ValidationSums.loss`, or None if no client validated it.
    """

    student: RoundStudent
    loss: float | None


@dataclass(frozen=True)
class RoundsResult:
    """The outcome of :func:`run_rounds`.

    Attributes:
        history: Student 0, and then one entry per round.
        best: Index of the kept student.
        soft_labels: The calibrated blend of that student and student 0 on all queries, shape
            (num_samples, num_classes).
    """

    history: tuple[Round, ...]
    best: int
    soft_labels: Float32Array


Refit = Callable[[int, Ensemble, Int64Array | None, RoundStudent | None], RoundStudent]
"""Trains the student of a round on an ensemble, on some or all rows, from an earlier student."""


def check_roster(roster: Roster) -> Iterator[Notice]:
    """Say which clients answer only one round, or why the run has no further rounds."""
    if roster.others:
        text = (
            f"These clients answer only one round: {format_truncated(list(roster.others))}. "
            "Anchored rounds need a trainable teacher and `allow_anchored_rounds = true`, on "
            "every client if there is secure aggregation."
        )
        yield Notice(text, code="rounds_declined", clients=list(roster.others))
    if roster.sizes and not roster.can_validate:
        text = (
            f"The clients hold out fewer than {MIN_HELD_OUT_SAMPLES} samples, too few to judge "
            "a round, so the run has only one. With `rounds.count = 1`, they hold out none."
        )
        yield Notice(text, code="too_little_validation")


def choose_first_round(
    settings: PipelineSettings, queries: Queries, roster: Roster
) -> PipelineSettings:
    """Decide what student 0 learns from, now that the clients have said what they accept.

    It learns from the generator's classifier, unless one round of independent teachers has to
    bring in something that anchored teachers cannot. That round then counts as the first.

    Args:
        settings: Settings with ``rounds``.
        queries: The samples, and any generator.
        roster: The clients that accept anchored rounds.

    Returns:
        Settings whose ``has_teachers`` refers to student 0, without ``rounds`` if none can be run.
    """
    rounds = settings.rounds
    assert rounds is not None
    if not roster.can_validate:
        return replace(settings, rounds=None)
    needs_teachers = roster.others or roster.has_corrections or not rounds.starts_from_statistics
    if needs_teachers or queries.generator is None:
        return replace(settings, rounds=replace(rounds, count=rounds.count - 1))
    return replace(settings, has_teachers=False, generator_teacher=False)


def run_rounds(
    view: Ensemble, settings: RoundSettings, anchoring: Anchoring, refit: Refit
) -> RoundsResult:
    """Distill student 0 from ``view``, and improve it while the clients' held-out loss falls.

    Args:
        view: The generator's classifier or the independent teachers, on all queries.
        settings: The number of rounds, and any bound or client sampling.
        anchoring: The clients.
        refit: Trains the students.
    """
    collector = anchoring.collector
    roster = anchoring.roster
    first = refit(0, view, None, None)
    first_sums = collector.validate(0, first)
    validations = [_bounded(first_sums, first_sums, settings, roster)]
    history = [Round(first, _loss(validations[0], roster=validations[0]))]
    best = 0
    for index in range(1, settings.count + 1):
        student = history[-1].student
        rows = query_range(index, view.num_samples)
        anchor = softmax(student.logits[rows], ANCHOR_TEMPERATURE)
        sizes = settings.sample(roster.sizes, index)
        replies = collector.teach(index, sizes, rows) if first_sums else ()
        change = _total_change(anchor, replies, sizes, bounded=settings.bounded)
        if change is None:
            collector.warn(_interruption(best))
            break
        if roster.others:
            change += _independent_change(view, roster.others, anchor, rows)
        logits = student.logits.copy()
        logits[rows] = ANCHOR_TEMPERATURE * np.log(anchored_targets(anchor, change).clip(_TINY))
        targets = view.with_soft_labels(softmax(logits).astype(np.float32))
        student = refit(index, targets, np.array(rows), student)

        sums = _bounded(collector.validate(index, student), first_sums, settings, roster)
        validations.append(sums)
        history.append(Round(student, _loss(sums, roster=sums)))
        # Compare on the same clients, since losses differ more between clients than rounds.
        now = _loss(sums, roster=validations[best])
        before = _loss(validations[best], roster=sums)
        if now is None or before is None:
            collector.warn(_interruption(best))
            break
        if now < before:
            best = index
        elif len(sizes) == len(roster.sizes):  # With client sampling, others could still help.
            break
    logits = _calibrated(history[best].student, first, validations[best], settings, roster)
    return RoundsResult(tuple(history), best, softmax(logits).astype(np.float32))


def _interruption(best: int) -> Notice:
    text = (
        f"The rounds ended early because clients did not reply, so student {best} is kept. See "
        "events.jsonl for their failures."
    )
    return Notice(text, code="rounds_interrupted", num_rounds=best)


def _bounded(
    sums: Validation, first: Validation, settings: RoundSettings, roster: Roster
) -> Validation:
    if not settings.bounded:
        return sums
    names = [name for name in sums if name in first]
    return {name: sums[name].bounded(first[name], roster.sizes[name]) for name in names}


def _loss(sums: Validation, *, roster: Collection[str]) -> float | None:
    """Return the held-out loss over those clients in ``roster`` that reported one, if any did."""
    parts = [part for name, part in sums.items() if name in roster]
    return ValidationSums.total(parts).loss if parts else None


def _total_change(
    anchor: Float64Array, replies: Iterable[Reply], sizes: Mapping[str, int], *, bounded: bool
) -> Float64Array | None:
    """Return the sum of the teachers' changes, shaped like ``anchor``, or None without any."""
    total = None
    for reply in replies:
        # All clients round alike, so the error would add up unless the anchor has it too.
        rounded = anchor.astype(reply.dtype).astype(np.float64)
        change = len(reply.clients) * (reply.probs - rounded)
        if bounded:
            share = sum(sizes[name] for name in reply.clients) / sum(sizes.values())
            change = bound_change(anchor, change, share)
        total = change if total is None else total + change
    return total


def _independent_change(
    view: Ensemble, clients: Collection[str], anchor: Float64Array, rows: range
) -> Float64Array:
    """Return a pull toward the teachers that answered only once, by their weight on each query.

    Without it, the rounds would unlearn whatever only these clients know.
    """
    is_other = np.array([[name in clients] for name in view.teacher_names], np.float32)
    sums = []
    for probs, weights in iter_chunks(view, "size"):
        tempered = probs ** (1 / ANCHOR_TEMPERATURE)
        tempered /= tempered.sum(axis=2, keepdims=True)
        sums.append(weighted_sum(weights * is_other, tempered))
    pull = np.concatenate(sums)[rows].astype(np.float64)
    return np.asarray((pull - pull.sum(axis=1, keepdims=True) * anchor) / STEP_SIZE)


def _calibrated(
    student: RoundStudent,
    first: RoundStudent,
    sums: Validation,
    settings: RoundSettings,
    roster: Roster,
) -> Float64Array:
    """Return the logits of the blend that validation selects, shape (num_samples, num_classes)."""
    if not sums:
        return student.logits
    total = ValidationSums.total(sums.values())
    logits = total.blend(student.logits, first.logits)
    # A client could claim any class sizes, and those of some clients are not the population's.
    if settings.bounded or roster.others:
        return logits
    noise = COUNT_NOISE * len(roster.sizes) ** 0.5
    return logits + total.intercepts(student.logits, first.logits, noise)
