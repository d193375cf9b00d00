"""Anchored rounds: correct the student with the clients' data until validation stops improving.

::

    student 0 ─► validation ─► [ teachers' probabilities ─► targets ─► student ─► validation ]
                 (clients)       (clients)                                        (clients)

Student 0 learns from the generator's classifier, if there is one. Independent teachers, if they are
needed, answer the first round. All other teachers are anchored to the previous student. Round r
starts from student r − 1, so the last student is validated in a further round without teachers.

The result is a set of soft labels, from which the method distills its final student.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import cached_property, partial
from typing import Literal, Self

import numpy as np
from pydantic import Field

from fedkd._utils.arrays import Float64Array, softmax
from fedkd._utils.seeds import make_rng
from fedkd.aggregation.anchored import ANCHOR_TEMPERATURE, STEP_SIZE, anchored_targets, bound_change
from fedkd.aggregation.chunks import chunk_slices, iter_chunks
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import Ensemble
from fedkd.aggregation.priors import cap_client_sizes
from fedkd.algorithms.one_shot import OneShot
from fedkd.calibration.validation import (
    MAX_LOSS,
    SCALES,
    UNITS,
    VALIDATION_FRACTION,
    ValidationSums,
)
from fedkd.callbacks import RoundMetrics
from fedkd.config import PositiveInt
from fedkd.data.samples import format_truncated
from fedkd.errors import ModelError, Notice
from fedkd.federation.algorithm import Federation, Member, Opening, ReceivedStudent, Site
from fedkd.federation.protocol.client_config import Facts
from fedkd.federation.releases.steps import Predictions, Sums, Values
from fedkd.federation.schedule import Input, Step
from fedkd.generators.perturbation import COUNT_NOISE
from fedkd.methods.base import Method
from fedkd.models import can_anchor
from fedkd.models.base import EstimatorModel, TrainableModel
from fedkd.pipeline.rounds import (
    MIN_HELD_OUT_SAMPLES,
    UNANSWERED,
    Round,
    RoundsResult,
    RoundStudent,
    Teachers,
    can_validate,
)
from fedkd.pipeline.settings import DEFAULT_NUM_ROUNDS, needs_independent_teachers, query_range

VALIDATION = "validation"
TEACHING = "anchored_teacher"
_VALIDATION_REVEALS = (
    "the summed loss of each round's student on a held-out tenth of the samples, and the class "
    f"sizes (with noise of {COUNT_NOISE:g} people) and summed predictions of the rest, from which "
    "a student built for the purpose can reveal single samples, including their rare words and "
    "categories"
)
_TEACHING_REVEALS = (
    "class probabilities of a teacher that is trained from the round's student, which can reveal "
    "as much as a model update, including exact class sizes"
)
_TINY = 1e-300

Validation = Mapping[tuple[str, ...], ValidationSums]
"""The sums of each client, or of all clients in a secure sum."""


def validate(site: Site, student: ReceivedStudent, first: ReceivedStudent) -> Values:
    """Client step: sum the held-out loss of each blend of a student with student 0."""

    def predict(model: ReceivedStudent) -> Float64Array:
        return site.data.predict(model.load(), model.settings)

    first_logits = site.cached(first.sha256, lambda: predict(first))
    logits = first_logits if student == first else predict(student)
    return asdict(site.data.validate(logits, first_logits))


def teach(site: Site, student: ReceivedStudent) -> Values:
    """Client step: train a teacher on what the student gets wrong, and predict the queries."""
    from fedkd.pipeline.local_data import finite_logits  # noqa: PLC0415  # imports PyTorch

    teacher = site.teacher
    assert isinstance(teacher, TrainableModel | EstimatorModel), "others decline the step"
    probs = site.data.teach(
        student.load(),
        student.settings,
        teacher,
        site.queries,
        share=site.share,
        seed=site.seed("anchored teacher"),
        cache_dir=site.cache_dir,
    )
    if not np.isfinite(probs).all():  # A visible failure could reveal the presence of a sample.
        site.log(
            ModelError("An anchored teacher diverged. Lower $key.", key="teacher.learning_rate")
        )
        probs = softmax(finite_logits(student.load(), site.queries), ANCHOR_TEMPERATURE)
    return {"probs": probs}


def _check_validation(arrays: Values, num_samples: int, num_clients: int) -> None:
    ValidationSums(**arrays).check(num_samples, COUNT_NOISE * num_clients**0.5)


class AnchoredRounds(OneShot):
    """The default algorithm without DP. A scenario's ``[rounds]`` table gives its settings.

    Example:
        >>> facts = Facts(num_classes=3, num_queries=50)
        >>> schedule = AnchoredRounds(count=2).checked_schedule(facts)
        >>> len(schedule), schedule.num_queries  # three validations, and two teachers' answers
        (5, 103)
    """

    depends_on_method = True

    name: Literal["anchored"] = "anchored"
    count: PositiveInt = Field(
        DEFAULT_NUM_ROUNDS, description="Largest number of rounds in which teachers answer."
    )
    bounded: bool = Field(
        False, description="Limit each client's influence on the targets and on validation."
    )
    clients_per_round: PositiveInt | None = Field(
        None, description="Number of clients that teach in each round. By default, all do."
    )

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Validate each student and, if there are several rounds, teach from all but the last."""
        yield from super().schedule(facts)
        sums = Sums(
            ValidationSums.shapes(facts.num_classes),
            max_norm=math.hypot(1, MAX_LOSS * len(SCALES)),
            precision=1 / UNITS,
            check=_check_validation,
        )
        for index in range(1, self.count + 2):
            student = Input("student", index)
            yield Step(
                VALIDATION,
                index,
                validate,
                sums,
                reveals=_VALIDATION_REVEALS,
                inputs={"student": student, "first": Input("student", 1)},
                required=False,
                holds_out=True,
                consent=("validation",),
            )
            if self.count > 1 and index <= self.count:
                yield Step(
                    TEACHING,
                    index,
                    teach,
                    Predictions(query_range(index, facts.num_queries)),
                    reveals=_TEACHING_REVEALS,
                    inputs={"student": student},
                    required=False,
                    weighted=True,
                    trains=True,
                    consent=("anchored_rounds", "validation"),
                    supports=can_anchor,
                )

    def opening(
        self,
        members: Mapping[str, Member],
        methods: Sequence[Method],
        aggregation: AggregationConfig,
        *,
        has_generator: bool,
    ) -> Opening:
        """Ask independent teachers first if they bring in something that anchored ones cannot.

        Args:
            members: The clients.
            methods: The distillation methods.
            aggregation: How they combine independent teachers.
            has_generator: Whether the clients' statistics give a classifier.
        """
        roster = Roster.of(members)
        cap = aggregation.max_client_weight
        notices = tuple(_explain_roster(roster, cap, has_rounds=self.count > 1))
        if not roster.can_judge or roster.is_capped(cap):
            return Opening(asks_teachers=True, runs=False, notices=notices)
        # One client can falsify the statistics, which would bypass a robust rule.
        reads_teachers = aggregation.robust != "none" or needs_independent_teachers(methods)
        all_continue = self.count > 1 and not (roster.others or roster.has_corrections)
        return Opening(reads_teachers or not (has_generator and all_continue), notices=notices)

    def run(self, federation: Federation) -> None:
        """Distill the result of the rounds or, if the clients rule them out, their teachers."""
        students = federation.students
        opening = self.opening(
            federation.members,
            students.methods,
            students.aggregation,
            has_generator=students.has_generator,
        )
        for notice in opening.notices:
            federation.report(notice)
        if opening.runs:
            teachers = self.independent_teachers(federation) if opening.asks_teachers else None
            students.distill(teachers, partial(self.improve, federation))
            return
        if num_split := sum(Roster.of(federation.members).validators.values()):
            text = (
                f"Clients held out a tenth of {num_split} samples in vain. "
                "Set `rounds.protocol = 'one-shot'` to train on all."
            )
            federation.report(Notice(text, code="unused_validation_samples"))
        super().run(federation)

    def improve(self, federation: Federation) -> RoundsResult:
        """Distill the first students, and improve the last while the held-out loss falls."""
        rounds = _Rounds(self, federation, Roster.of(federation.members))
        may_continue = rounds.begin()
        if len(federation.distiller.starts) > 1:
            may_continue = rounds.learn_from_independent_teachers()
        while may_continue and rounds.index <= rounds.last:
            teachers = rounds.sample_teachers()
            change = rounds.sum_changes(teachers)
            if change is None:
                break
            student = rounds.distill(change)
            may_continue = rounds.judge(student, "anchored", asked=teachers)
        return rounds.result()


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
    def of(cls, members: Mapping[str, Member]) -> Self:
        """Sort the clients by the steps that they take."""
        teachers = {n: m for n, m in members.items() if {VALIDATION, TEACHING} <= set(m.steps)}
        others = {name: member for name, member in members.items() if name not in teachers}
        return cls(
            {name: member.num_samples for name, member in teachers.items()},
            list(others),
            has_corrections=not all(m.has_student_architecture for m in teachers.values()),
            other_validators={n: m.num_samples for n, m in others.items() if VALIDATION in m.steps},
            is_small=not can_validate(sum(member.num_samples for member in members.values())),
        )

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


def _explain_roster(
    roster: Roster, max_client_weight: float, *, has_rounds: bool
) -> Iterator[Notice]:
    """Say why the clients' answers allow less than the scenario asks for."""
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
            "their confidence. Validation needs labeled data and 'validation' in `allow`, on "
            "every client if there is secure aggregation. A deployment's roster must also list "
            f"{minimum} samples in total."
        )
        yield Notice(text, code="no_validation")
    elif roster.is_capped(max_client_weight):
        text = (
            "`aggregation.max_client_weight` limits a client that the statistics and the held-out "
            "loss count in full, so the teachers answer one round, without validation."
        )
        yield Notice(text, code="no_validation")
    elif has_rounds and roster.others:
        text = (
            f"These clients answer only one round: {format_truncated(list(roster.others))}. "
            "Anchored rounds need a trainable teacher and both 'anchored_rounds' and 'validation' "
            "in `allow`, on "
            "every client if there is secure aggregation."
        )
        if set(roster.others) - set(roster.validators):
            text += " Without 'validation' in `allow`, their data has no say in when rounds stop."
        yield Notice(text, code="rounds_declined", clients=list(roster.others))


@dataclass
class _Rounds:
    """The server's state: every student so far, its validation, and the index of the best."""

    settings: AnchoredRounds
    federation: Federation
    roster: Roster
    history: list[Round] = field(default_factory=list)
    validations: list[Validation] = field(default_factory=list)
    first_sums: Validation = field(default_factory=dict)  # student 0's, without the bound
    best: int = 0

    @property
    def index(self) -> int:
        """The number of the next round and of its student."""
        return len(self.history)

    @property
    def last(self) -> int:
        """The number of the last possible round. Without validation, none is anchored."""
        num_starts = len(self.federation.distiller.starts)
        return num_starts - 1 + (self._num_anchored if self.first_sums else 0)

    def begin(self) -> bool:
        """Distill and validate student 0, and return whether anyone replied."""
        distiller = self.federation.distiller
        teachers, view = next(iter(distiller.starts.items()))
        sums = self._validate(distiller.refit(0, view, None, None), teachers)
        if not sums:
            self._interrupt(len(distiller.starts) - 1)
        self._report("starting point" if sums else "too few replies")
        return bool(sums)

    def learn_from_independent_teachers(self) -> bool:
        """Distill and judge student 1, and return whether more rounds could help."""
        view = self._view
        refit = self.federation.distiller.refit
        if self.settings.bounded and self._num_anchored:
            # One client can bring about this round, so it must not be a way around the bound.
            targets = self._move(range(view.num_samples), self._pull_toward(view.teacher_names))
            student = refit(1, targets, None, self._student)
        else:
            student = refit(1, view, None, None)
        return self.judge(student, "independent", asked=())

    def sample_teachers(self) -> list[str]:
        """Return the clients that teach in the next round."""
        names = sorted(self.roster.sizes)
        order = make_rng(self.federation.seed, "", self.index, "participants").permutation(
            len(names)
        )
        return [names[k] for k in sorted(order[: self.settings.clients_per_round])]

    def sum_changes(self, teachers: Collection[str]) -> Float64Array | None:
        """Sum the teachers' departures from the student, shape (num_queries, num_classes).

        If none of them replies, this reports the end of the rounds and returns None.
        """
        total = self.federation.sum(TEACHING, self.index, teachers)
        sizes = self.roster.sizes
        anchor = softmax(self._student.logits[self._rows], ANCHOR_TEMPERATURE)
        # All clients round alike, so the error would add up unless the anchor has it too.
        rounded = np.asarray(total.encode(anchor), np.float64)
        summed = None
        for part in total.parts:
            if not part.arrays["probs"].any(axis=1).all():  # An honest teacher never abstains.
                continue
            change = part.arrays["probs"] - len(part.clients) * rounded
            if self.settings.bounded:
                share = sum(sizes[n] for n in part.clients) / sum(sizes[n] for n in teachers)
                change = bound_change(anchor, change, share)
            summed = change if summed is None else summed + change
        if summed is None:
            self.federation.report(RoundMetrics(self.index, self.last, kept=False, note=UNANSWERED))
            self._interrupt(self.best)
        elif self.roster.others:
            summed += self._pull_toward(self.roster.others)[self._rows]
        return summed

    def distill(self, change: Float64Array) -> RoundStudent:
        """Train the student toward its own predictions plus the result of :meth:`sum_changes`."""
        targets = self._move(self._rows, change)
        refit = self.federation.distiller.refit
        return refit(self.index, targets, np.array(self._rows), self._student)

    def judge(self, student: RoundStudent, teachers: Teachers, *, asked: Collection[str]) -> bool:
        """Validate a student, keep it if it is the best, and return whether to go on."""
        index = self.index
        sums = self._validate(student, teachers)
        # Compare on the same clients, since losses differ more between clients than rounds.
        now = _loss(sums, among=self.validations[self.best])
        before = _loss(self.validations[self.best], among=sums)
        if now is None or before is None:
            if teachers == "independent":  # They need no validation.
                self.best = index
            self._report("too few replies" if self.best == index else UNANSWERED)
            if self.first_sums:
                self._interrupt(self.best)
            return False
        if now < before:
            self.best = index
            self._report("best so far")
            return True
        others_could_help = len(asked) < len(self.roster.sizes) and index < self.last
        self._report(
            f"no better than round {self.best}" if others_could_help else "discarded: no better"
        )
        return others_could_help

    def result(self) -> RoundsResult:
        """Blend the best student with student 0, and calibrate the blend, by their validation."""
        roster = self.roster
        best = logits = self.history[self.best].student.logits
        first = self.history[0].student.logits
        if self.validations[self.best]:
            total = ValidationSums.total(self.validations[self.best].values())
            logits = total.blend(best, first)
            # A client could claim any class sizes, and some clients' are not the population's.
            if not (self.settings.bounded or set(roster.others) - set(roster.validators)):
                noise = COUNT_NOISE * len(roster.validators) ** 0.5
                logits = logits + total.intercepts(best, first, noise)
        return RoundsResult(tuple(self.history), self.best, softmax(logits).astype(np.float32))

    @property
    def _num_anchored(self) -> int:
        has_independent = "independent" in self.federation.distiller.starts
        return self.settings.count - has_independent if self.roster.sizes else 0

    @cached_property
    def _view(self) -> Ensemble:
        """The independent teachers, or else the generator's classifier."""
        *_, view = self.federation.distiller.starts.values()
        return view

    @property
    def _student(self) -> RoundStudent:
        return self.history[-1].student

    @property
    def _rows(self) -> range:
        return query_range(self.index, self._view.num_samples)

    def _validate(self, student: RoundStudent, teachers: Teachers) -> Validation:
        """Add a student to the history, with the sums of the clients that validate it."""
        sums: Validation = {}
        if self.first_sums or not self.history:
            self.federation.send("student", self.index + 1, student)
            total = self.federation.sum(VALIDATION, self.index + 1)
            sums = {part.clients: ValidationSums(**part.arrays) for part in total.parts}
        if not self.history:
            self.first_sums = sums
        if self.settings.bounded:
            sizes = self.roster.validators
            sums = {
                group: part.bounded(self.first_sums[group], sum(sizes[name] for name in group))
                for group, part in sums.items()
                if group in self.first_sums
            }
        self.validations.append(sums)
        self.history.append(Round(student, _loss(sums, among=sums), teachers))
        return sums

    def _move(self, rows: range, change: Float64Array) -> Ensemble:
        """Return the student's own soft labels, with a change to those of some rows."""
        logits = self._student.logits.copy()
        targets = anchored_targets(softmax(logits[rows], ANCHOR_TEMPERATURE), change)
        logits[rows] = ANCHOR_TEMPERATURE * np.log(targets.clip(_TINY))
        return self._view.with_soft_labels(softmax(logits).astype(np.float32))

    def _pull_toward(self, clients: Collection[str]) -> Float64Array:
        """Return a change toward teachers that answered only once, by their weight on each query.

        Without it, the rounds would unlearn whatever only these clients know. It is bounded like
        any other change, or a client could escape the bound by declining the rounds.
        """
        view = self._view
        anchor = softmax(self._student.logits, ANCHOR_TEMPERATURE)
        shares = view.client_sizes / view.client_sizes.sum()
        indices = [index for index, name in enumerate(view.teacher_names) if name in clients]
        total = np.zeros_like(anchor)
        chunks = zip(chunk_slices(view, view.num_teachers), iter_chunks(view, "size"), strict=True)
        for rows, (probs, weights) in chunks:
            for index in indices:
                tempered = probs[index] ** (1 / ANCHOR_TEMPERATURE)
                tempered /= tempered.sum(axis=1, keepdims=True)
                change = weights[index, :, None] * (tempered - anchor[rows]) / STEP_SIZE
                if self.settings.bounded:
                    change = bound_change(anchor[rows], change, shares[index])
                total[rows] += change
        return total

    def _report(self, note: str) -> None:
        index = self.index - 1
        loss = self.history[index].loss
        self.federation.report(
            RoundMetrics(index, self.last, loss, kept=index == self.best, note=note)
        )

    def _interrupt(self, kept: int) -> None:
        text = (
            f"The rounds ended early because clients did not reply, so student {kept} is kept. "
            "The log lists their failures."
        )
        self.federation.report(Notice(text, code="rounds_interrupted", num_rounds=kept))


def _loss(sums: Validation, *, among: Validation) -> float | None:
    """Return the held-out loss over the clients that are also in ``among``, if there are any."""
    parts = [part for group, part in sums.items() if group in among]
    return ValidationSums.total(parts).loss if parts else None
