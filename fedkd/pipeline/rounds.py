"""Anchored rounds: correct the student with the clients' data until validation stops improving.

::

    student 0 ─► validation ─► [ teachers' probabilities ─► targets ─► student ─► validation ]
                 (clients)       (clients)                                        (clients)

Student 0 learns from the generator's classifier, if there is one. Independent teachers, if they are
needed, answer the first round. All other teachers are anchored to the previous student.

The result is a set of soft labels, from which every method distills its final student.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal, Protocol, Self

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, Int64Array, softmax
from fedkd.aggregation.anchored import (
    ANCHOR_TEMPERATURE,
    STEP_SIZE,
    anchored_targets,
    bound_change,
)
from fedkd.aggregation.chunks import chunk_slices, iter_chunks
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.priors import cap_client_sizes
from fedkd.calibration.validation import VALIDATION_FRACTION, ValidationSums
from fedkd.callbacks import RoundMetrics
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.methods.base import Method
from fedkd.pipeline.settings import PipelineSettings, RoundSettings, query_range

MIN_HELD_OUT_SAMPLES = 20  # over all clients; with fewer, validation would pick rounds at random
UNANSWERED = "discarded: too few replies"
_TINY = 1e-300

Teachers = Literal["none", "independent", "anchored"]

Validation = Mapping[str, ValidationSums]
"""The clients' sums by name, or their secure sum under one name."""


def can_validate(num_samples: int) -> bool:
    """Return whether clients with this total would hold out enough to tell if a round helps."""
    return VALIDATION_FRACTION * num_samples >= MIN_HELD_OUT_SAMPLES


@dataclass(frozen=True)
class Roster:
    """What each client agrees to.

    Attributes:
        sizes: The number of samples of each client that trains anchored teachers, and validates.
        others: The clients that only answer one round, such as those with ready-made teachers.
        has_corrections: Whether any teacher has another architecture than the student.
        other_validators: The number of samples of those ``others`` that validate students.
        is_small: Whether even all clients together have too few samples to validate.
    """

    sizes: Mapping[str, int]
    others: Collection[str] = ()
    has_corrections: bool = False
    other_validators: Mapping[str, int] = field(default_factory=dict)
    is_small: bool = False

    @classmethod
    def of(cls, sizes: Mapping[str, int], roles: Mapping[str, str | None], *, secure: bool) -> Self:
        """Combine the clients' answers.

        Args:
            sizes: Each client's number of samples.
            roles: Whether its teacher continues the "student" or learns a "correction", or whether
                it only accepts "validation", or nothing (None).
            secure: Whether there is secure aggregation. All clients then do as little as the most
                reluctant one, since sums over different clients can be subtracted.
        """
        if secure and None in roles.values():
            roles = dict.fromkeys(roles)
        elif secure and "validation" in roles.values():
            roles = dict.fromkeys(roles, "validation")
        others = [name for name, role in roles.items() if role in (None, "validation")]
        return cls(
            {name: size for name, size in sizes.items() if name not in others},
            others,
            has_corrections="correction" in roles.values(),
            other_validators={name: sizes[name] for name in others if roles[name]},
            is_small=not can_validate(sum(sizes.values())),
        )

    @property
    def needs_independent_teachers(self) -> bool:
        """Whether any client has a teacher that cannot simply continue from student 0."""
        return bool(self.others) or self.has_corrections

    @property
    def validators(self) -> dict[str, int]:
        """The number of samples of each client that validates students."""
        return {**self.sizes, **self.other_validators}

    @property
    def can_judge(self) -> bool:
        """Whether the clients hold out enough samples to tell if a round helps."""
        return can_validate(sum(self.validators.values()))

    def is_capped(self, max_client_weight: float) -> bool:
        """Return whether a limit on a client's share of the samples binds."""
        sizes = np.array(list(self.validators.values()), np.float64)
        return bool(sizes.size) and bool((cap_client_sizes(sizes, max_client_weight) < sizes).any())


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
        encode: Applies the rounding or quantization with which each client sent them.
    """

    clients: Collection[str]
    probs: FloatArray
    encode: Callable[[Float64Array], FloatArray] = np.asarray


class AnchoredCollector(Protocol):
    """Sends students to the clients, and collects and validates their replies."""

    def validate(self, index: int, student: RoundStudent) -> Validation:
        """Send student ``index`` to the clients, and return the sums of those that reply."""

    def teach(self, index: int, sizes: Mapping[str, int], rows: range) -> Iterable[Reply]:
        """Have clients train on the student of round ``index`` − 1 and predict these queries."""

    def report(self, metrics: RoundMetrics) -> None:
        """Show the outcome of a round to the user, after filling in the seed."""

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
        teachers: The kind of teachers that answered, or "none" for the statistics alone.
    """

    student: RoundStudent
    loss: float | None
    teachers: Teachers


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


def check_roster(roster: Roster, settings: PipelineSettings) -> Iterator[Notice]:
    """Say why the clients' answers allow less than the rounds in ``settings``."""
    assert settings.rounds is not None
    has_rounds = settings.rounds.count > 1
    minimum = round(MIN_HELD_OUT_SAMPLES / VALIDATION_FRACTION)
    if roster.is_small or (roster.validators and not roster.can_judge):
        text = (
            "The run is one-shot distillation: independent teachers answer one round. Validation "
            f"and anchored rounds need {minimum} training samples among the consenting clients."
        )
        yield Notice(text, code="too_little_validation")
    elif not roster.validators:
        text = (
            "No client validates students, so the teachers answer one round and the student keeps "
            "their confidence. Validation needs labeled data and `allow_validation = true`, on "
            "every client if there is secure aggregation. A deployment's roster must also list "
            f"{minimum} samples in total."
        )
        yield Notice(text, code="no_validation")
    elif roster.is_capped(settings.aggregation.max_client_weight):
        text = (
            "`aggregation.max_client_weight` limits a client that the statistics and the held-out "
            "loss count in full, so the teachers answer one round, without validation."
        )
        yield Notice(text, code="no_validation")
    elif has_rounds and roster.others:
        text = (
            f"These clients answer only one round: {format_truncated(list(roster.others))}. "
            "Anchored rounds need a trainable teacher and `allow_anchored_rounds = true`, on "
            "every client if there is secure aggregation."
        )
        if set(roster.others) - set(roster.validators):
            text += " Without `allow_validation = true`, their data has no say in when rounds stop."
        yield Notice(text, code="rounds_declined", clients=list(roster.others))


def check_shared_labels(methods: Sequence[Method]) -> Iterator[Notice]:
    """Say that the methods after the first have no rounds of their own."""
    main, *others = (method.key for method in methods)
    if others:
        text = (
            f"The soft labels are shared: only {main!r} runs the rounds, and their result teaches "
            f"a new student for {format_truncated(others)}. To compare whole methods, give each "
            "its own run."
        )
        yield Notice(text, code="shared_soft_labels", methods=others)


def choose_first_round(
    settings: PipelineSettings, roster: Roster, *, has_generator: bool
) -> PipelineSettings:
    """Decide which teachers answer, now that the clients have said what they accept.

    Independent teachers answer the first round if it is the only one, or if they have to bring in
    something that anchored teachers cannot.

    Args:
        settings: Settings with ``rounds``.
        roster: What the clients agree to.
        has_generator: Whether the clients' statistics give a classifier.

    Returns:
        Settings whose ``has_teachers`` refers to independent teachers, and whose ``rounds.count``
        to anchored ones. Without enough validation data, they have no ``rounds``: one-shot.
    """
    rounds = settings.rounds
    assert rounds is not None
    if not roster.can_judge or roster.is_capped(settings.aggregation.max_client_weight):
        return replace(settings, rounds=None)
    can_skip = rounds.starts_from_statistics and has_generator
    is_independent = roster.needs_independent_teachers or not can_skip
    count = rounds.count - is_independent if roster.sizes else 0
    return replace(settings, has_teachers=is_independent, rounds=replace(rounds, count=count))


def run_rounds(
    starts: Mapping[Teachers, Ensemble], settings: RoundSettings, anchoring: Anchoring, refit: Refit
) -> RoundsResult:
    """Distill the first students, and improve the last while the clients' held-out loss falls.

    Args:
        starts: The generator's classifier as "none", the "independent" teachers, or both in order.
        settings: The number of anchored rounds, and any bound or client sampling.
        anchoring: The clients.
        refit: Trains the students.
    """
    collector = anchoring.collector
    roster = anchoring.roster
    kinds = list(starts)
    view = starts[kinds[-1]]
    first = student = refit(0, starts[kinds[0]], None, None)
    first_sums = collector.validate(0, first)
    if not first_sums:
        collector.warn(_interruption(len(starts) - 1))
    validations = [_bounded(first_sums, first_sums, settings, roster)]
    history = [Round(first, _loss(validations[0], roster=validations[0]), kinds[0])]
    best = 0
    last = len(starts) - 1 + (settings.count if first_sums else 0)

    def report(index: int, note: str) -> None:
        collector.report(
            RoundMetrics(index, last, history[index].loss, kept=index == best, note=note)
        )

    report(0, "starting point" if first_sums else "too few replies")
    for index in range(1, last + 1):
        is_anchored = index >= len(starts)
        if is_anchored:
            targets = _ask_teachers(index, view, student, settings, anchoring)
            if targets is None:
                collector.report(RoundMetrics(index, last, kept=False, note=UNANSWERED))
                collector.warn(_interruption(best))
                break
            student = refit(index, targets, np.array(query_range(index, view.num_samples)), student)
        elif settings.bounded and settings.count:
            # One client can bring about this round, so it must not be a way around the bound.
            student = refit(index, _bounded_targets(view, student, settings), None, student)
        else:
            student = refit(index, view, None, None)

        sums = collector.validate(index, student) if first_sums else {}
        sums = _bounded(sums, first_sums, settings, roster)
        validations.append(sums)
        history.append(
            Round(student, _loss(sums, roster=sums), "anchored" if is_anchored else "independent")
        )
        # Compare on the same clients, since losses differ more between clients than rounds.
        now = _loss(sums, roster=validations[best])
        before = _loss(validations[best], roster=sums)
        if now is None or before is None:
            best = best if is_anchored else index  # Independent teachers need no validation.
            report(index, UNANSWERED if is_anchored else "too few replies")
            if first_sums:
                collector.warn(_interruption(best))
            break
        asked_all = is_anchored and len(settings.sample(roster.sizes, index)) == len(roster.sizes)
        if now < before:
            best = index
            report(index, "best so far")
        elif asked_all or index == last:  # Otherwise, other teachers could still help.
            report(index, "discarded: no better")
            break
        else:
            report(index, f"no better than round {best}")
    logits = _calibrated(history[best].student, first, validations[best], settings, roster)
    return RoundsResult(tuple(history), best, softmax(logits).astype(np.float32))


def _ask_teachers(
    index: int, view: Ensemble, student: RoundStudent, settings: RoundSettings, anchoring: Anchoring
) -> Ensemble | None:
    """Return the soft labels of an anchored round, or None if no teacher replies."""
    roster = anchoring.roster
    sizes = settings.sample(roster.sizes, index)
    rows = query_range(index, view.num_samples)
    replies = anchoring.collector.teach(index, sizes, rows)
    anchor = softmax(student.logits[rows], ANCHOR_TEMPERATURE)
    change = _total_change(anchor, replies, sizes, bounded=settings.bounded)
    if change is None:
        return None
    if roster.others:
        change += _independent_change(view, roster.others, student, settings)[rows]
    return _with_change(view, student, rows, anchored_targets(anchor, change))


def _bounded_targets(view: Ensemble, student: RoundStudent, settings: RoundSettings) -> Ensemble:
    """Return the student's soft labels after one bounded step toward the independent teachers."""
    change = _independent_change(view, view.teacher_names, student, settings)
    moved = anchored_targets(softmax(student.logits, ANCHOR_TEMPERATURE), change)
    return _with_change(view, student, range(view.num_samples), moved)


def _with_change(
    view: Ensemble, student: RoundStudent, rows: range, targets: Float64Array
) -> Ensemble:
    """Return the student's own soft labels, except for a round's tempered ``targets``."""
    logits = student.logits.copy()
    logits[rows] = ANCHOR_TEMPERATURE * np.log(targets.clip(_TINY))
    return view.with_soft_labels(softmax(logits).astype(np.float32))


def _interruption(best: int) -> Notice:
    text = (
        f"The rounds ended early because clients did not reply, so student {best} is kept. "
        "The log lists their failures."
    )
    return Notice(text, code="rounds_interrupted", num_rounds=best)


def _bounded(
    sums: Validation, first: Validation, settings: RoundSettings, roster: Roster
) -> Validation:
    if not settings.bounded:
        return sums
    names = [name for name in sums if name in first]
    return {name: sums[name].bounded(first[name], roster.validators[name]) for name in names}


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
        change = len(reply.clients) * np.subtract(
            reply.probs, reply.encode(anchor), dtype=np.float64
        )
        if bounded:
            share = sum(sizes[name] for name in reply.clients) / sum(sizes.values())
            change = bound_change(anchor, change, share)
        total = change if total is None else total + change
    return total


def _independent_change(
    view: Ensemble, clients: Collection[str], student: RoundStudent, settings: RoundSettings
) -> Float64Array:
    """Return a pull toward the teachers that answered only once, by their weight on each query.

    Without it, the rounds would unlearn whatever only these clients know. It is bounded like any
    other change, or a client could escape the bound by declining the rounds.
    """
    anchor = softmax(student.logits, ANCHOR_TEMPERATURE)
    shares = view.client_sizes / view.client_sizes.sum()
    indices = [index for index, name in enumerate(view.teacher_names) if name in clients]
    total = np.zeros_like(anchor)
    chunks = zip(chunk_slices(view, view.num_teachers), iter_chunks(view, "size"), strict=True)
    for rows, (probs, weights) in chunks:
        for index in indices:
            tempered = probs[index] ** (1 / ANCHOR_TEMPERATURE)
            tempered /= tempered.sum(axis=1, keepdims=True)
            change = weights[index, :, None] * (tempered - anchor[rows]) / STEP_SIZE
            if settings.bounded:
                change = bound_change(anchor[rows], change, shares[index])
            total[rows] += change
    return total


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
    if settings.bounded or set(roster.others) - set(roster.validators):
        return logits
    noise = COUNT_NOISE * len(roster.validators) ** 0.5
    return logits + total.intercepts(student.logits, first.logits, noise)
