"""The schedule: a list of everything that an algorithm may ask of a client.

A client does not trust the server, so it must know before a job starts what it will compute and
send. The server and each client therefore derive the schedule from the job's settings, with their
own installed code. A request can then only select a step, and a client refuses any that its
schedule lacks. ``fedkd check``, cost estimates and the operator's review read the same schedule.

- A :class:`Step` is one function call on a client. Its *release* declares what the client sends.
- An :class:`Input` is a value that the server sends for a step.
- A :class:`Schedule` holds all steps, and checks that their declarations are consistent.
- :class:`Admission` decides which steps a client accepts under its *policy*, which states the
  releases that it allows and the differential privacy (DP) mechanism that protects them.

``clients/gate.py`` enforces the result on each request.
"""

import math
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, islice
from typing import Self

from fedkd.errors import Notice, PolicyError, Refusals, ReleaseError, ScenarioError
from fedkd.federation.admission import Admission
from fedkd.federation.facts import Facts
from fedkd.federation.privacy.allow_list import NOT_ALLOWED, not_allowed_error
from fedkd.federation.privacy.config import (
    RESERVED_NAMES,
    PrivacyPolicy,
)
from fedkd.federation.protocol.fields import GENERATOR_FIELD
from fedkd.federation.releases import STATISTICS
from fedkd.federation.releases.predictions import Probabilities
from fedkd.federation.releases.replies import Description
from fedkd.federation.releases.steps import (
    ClippedSums,
    Delivery,
    Outputs,
    Predictions,
    Scalars,
    StatisticSums,
    Sums,
    TeacherProbabilities,
    VoteSums,
)
from fedkd.federation.step import Input, Step
from fedkd.votes.exact_sums import MAX_QUERIES

# Ledgers record these releases under the kind that they declare, and others under the step's name.
_DECLARED_KINDS = (Outputs, Scalars, TeacherProbabilities)
_RELEASE_TYPES = (*_DECLARED_KINDS, Predictions, Sums, ClippedSums, VoteSums)
MAX_STEPS = 10_000  # A few bytes of an untrusted job can ask for any number of rounds.
_RUNTIME_NAMES = (GENERATOR_FIELD, "masked", "origin", "final_student", "local_evaluation")
_NAME = re.compile("[a-z][a-z0-9_]{0,39}")  # Names become directories and fields of messages.


@dataclass(frozen=True)
class Schedule:
    """The steps of an algorithm, in order. It is an upper bound: a run may skip any of them.

    A client consults it in every request. Whatever takes a pass over the steps is therefore
    computed only once, including the schedules that are derived from this one.
    """

    steps: tuple[Step, ...] = ()
    _derived: list[tuple[object, Schedule]] = field(
        default_factory=list, init=False, repr=False, compare=False
    )

    @classmethod
    def of(cls, steps: Iterable[Step], facts: Facts) -> Self:
        """Collect an algorithm's steps, or raise ``ScenarioError`` if they are invalid."""
        # Copies, so that one object that is yielded twice counts as two steps.
        schedule = cls(tuple(map(copy, islice(steps, MAX_STEPS + 1))))
        if len(schedule) > MAX_STEPS:
            message = "The algorithm has more than $value steps."
            hint = "Use fewer rounds."
            raise ScenarioError(message, value=MAX_STEPS, code="too_many_steps", hint=hint)
        for step in schedule:
            for problem in schedule._problems(step, facts):
                message = f"The algorithm's step $value of round {step.round} {problem}."
                hint = "Correct its `schedule` method."
                raise ScenarioError(message, value=step.name, code="invalid_schedule", hint=hint)
        return schedule

    def __iter__(self) -> Iterator[Step]:
        return iter(self.steps)

    def __len__(self) -> int:
        return len(self.steps)

    @cached_property
    def by_name(self) -> dict[str, dict[int, Step]]:
        """The steps by name, and then by round."""
        steps: dict[str, dict[int, Step]] = {}
        for step in self:
            steps.setdefault(step.name, {})[step.round] = step
        return steps

    @cached_property
    def kinds(self) -> dict[str, Step]:
        """The first step of each name. It represents the later ones, which have the same terms."""
        return {name: next(iter(rounds.values())) for name, rounds in self.by_name.items()}

    @cached_property
    def positions(self) -> dict[tuple[str, int], int]:
        """The index of each step, by name and round."""
        return {(step.name, step.round): index for index, step in enumerate(self)}

    @cached_property
    def inputs(self) -> dict[tuple[str, int], Input]:
        """All that the server may send, by name and round."""
        return {(slot.name, slot.round): slot for step in self for slot in step.inputs.values()}

    @cached_property
    def expiring(self) -> dict[int, list[Step | Input]]:
        """The steps and inputs by the last round that needs them. A later round may delete them.

        An input lasts as long as the last step that reads it. A step that is listed after one of a
        later round counts as part of that round, because it may be taken that late.
        """
        expiring: dict[int, list[Step | Input]] = {}
        last_read: dict[tuple[str, int], int] = {}
        latest = 0
        for step in self:
            latest = max(latest, step.round)
            expiring.setdefault(latest, []).append(step)
            last_read |= {(slot.name, slot.round): latest for slot in step.inputs.values()}
        for key, index in last_read.items():
            expiring[index].append(self.inputs[key])
        return expiring

    @property
    def num_queries(self) -> int:
        """The cost of all steps toward ``max_queries``."""
        return sum(step.num_queries for step in self)

    @property
    def allow_entries(self) -> set[str]:
        """The entries of an ``allow`` list that its steps declare."""
        return {entry for step in self.kinds.values() for entry in step.consent}

    @cached_property
    def on_samples(self) -> Schedule:
        """The steps that read private samples, and not only the teacher."""
        return Schedule(tuple(step for step in self if not step.on_teacher))

    @cached_property
    def on_teacher(self) -> Schedule:
        """The steps that see only the teacher."""
        return Schedule(tuple(step for step in self if step.on_teacher))

    @cached_property
    def holds_out(self) -> bool:
        """Whether a client keeps samples out of all training and of a generator's statistics."""
        return any(step.holds_out for step in self)

    @cached_property
    def teacher_changes(self) -> tuple[Step, ...]:
        """The steps that give a client a new teacher."""
        return tuple(step for step in self if step.changes_teacher)

    @cached_property
    def trains_on_student(self) -> bool:
        """Whether a step that trains gets the student."""
        return any(step.trains and step.uses_student for step in self)

    @cached_property
    def sends_students(self) -> bool:
        """Whether a client loads the student."""
        return any(step.uses_student for step in self)

    @cached_property
    def statistics_share(self) -> float:
        """The fraction of their DP budget that a generator's statistics keep if the steps run."""
        return min((step.statistics_share for step in self), default=1.0)

    def budget_share(self, step: Step) -> float:
        """Return the fraction of the DP budget that a step with ``ClippedSums`` spends.

        These steps divide what the statistics leave, in proportion to their ``budget_weight``.
        Gaussian releases compose by adding 1 / σ², so a step with the share s has the noise σ / √s.
        """
        available = 1 - self.statistics_share if self.statistics_share < 1 else 1
        return available * step.budget_weight / max(step.budget_weight, self._total_weight)

    @cached_property
    def _total_weight(self) -> float:
        return sum(step.budget_weight for step in self if isinstance(step.release, ClippedSums))

    def step(self, name: str, index: int) -> Step:
        """Return the step of a round, or raise ``ReleaseError`` if it is not scheduled."""
        if name not in self.by_name:
            raise ReleaseError("The schedule has no step $value.", key="step", value=name[:100])
        if index not in self.by_name[name]:
            message = f"The schedule has no step {name!r} in round $value."
            raise ReleaseError(message, key="round", value=index)
        return self.by_name[name][index]

    def input(self, name: str, index: int) -> Input:
        """Return the input of a round, or raise ``ReleaseError`` if no step reads it."""
        if (name, index) not in self.inputs:
            message = f"The schedule has no input {name[:100]!r} in round $value."
            raise ReleaseError(message, key="round", value=index)
        return self.inputs[name, index]

    def admitted(self, admission: Admission) -> Schedule:
        """Return the steps that a client takes."""
        steps = self.kinds | self._with_per_client_inputs
        return self.named({n for n, step in steps.items() if admission.refusal(step) is None})

    @cached_property
    def _with_per_client_inputs(self) -> dict[str, Step]:
        """For each name, a step that has per-client inputs, if there is one.

        Checking ``kinds`` alone would miss a step that only gets such inputs after its first round.
        """
        return {step.name: step for step in self if step.has_per_client_inputs}

    def check_required(self, admission: Admission) -> None:
        """Raise one ``PolicyError`` for all required steps that a client declines.

        If no step is required, the client must take one. It is then told about the first.
        """
        # Under secure aggregation, no client may decline to update its teacher. Its predictions
        # would cancel in the difference of two rounds' sums, which then hides fewer clients.
        steps = list(self.kinds.values())
        needed = [s for s in steps if s.required or (s.changes_teacher and admission.secure)]
        # A client may decline every step if the steps share the statistics' budget. It then still
        # contributes its statistics, which get the whole budget.
        if not (needed or self.admitted(admission)) and self.statistics_share == 1:
            needed = steps[:1]
        errors = [error for step in needed for error in admission.refusals(step)]
        missing = [name for e in errors if e.code == NOT_ALLOWED for name in e.value]
        errors = [error for error in errors if error.code != NOT_ALLOWED]
        if missing:
            errors.insert(0, not_allowed_error(list(dict.fromkeys(missing))))
        with Refusals(PolicyError) as refusals:
            refusals.errors += errors
            # Under secure aggregation, every client would decline a step with per-client inputs, so
            # refuse the job even if that step is optional.
            for step in self._with_per_client_inputs.values():
                admission.check_inputs(step)

    def named(self, names: Collection[str]) -> Schedule:
        """Return the steps that have one of these names."""
        return self._derive(set(names), (step for step in self if step.name in names))

    def between(self, before: Sequence[Step], after: Sequence[Step]) -> Schedule:
        """Return these steps, with others ``before`` and ``after`` them."""
        return self._derive((before, after), chain(before, self, after))

    def _derive(self, key: object, steps: Iterator[Step]) -> Schedule:
        """Build a schedule from ``steps``, or return the one that is cached for ``key``."""
        # The cache is a list, because a key can contain steps, which cannot be hashed.
        for earlier_key, schedule in self._derived:
            if earlier_key == key:
                return schedule
        schedule = Schedule(tuple(steps))
        self._derived.append((key, schedule))
        return schedule

    def describe(
        self, policy: PrivacyPolicy, *, instance_weights: bool = False
    ) -> Iterator[Notice]:
        """List all that can leave a client, how often, and what it reveals.

        ``fedkd check`` and an operator's review print this list, and have none of their own.

        Args:
            policy: The client's policy.
            instance_weights: Whether the job asks for them. They travel with the predictions.
        """
        yield Notice(f"describe: {Description.reveals}", code="release", kind="describe")
        for name, first in self.kinds.items():
            steps = self.by_name[name].values()
            extent = f"up to {len(steps)} times" if len(steps) > 1 else "once"
            if first.num_queries > 1:
                extent += f", for up to {max(step.num_queries for step in steps)} queries"
            reveals = first.describe(policy.min_document_frequency)
            text = f"{name}, {extent}: {reveals or 'only a receipt'}"
            if isinstance(first.release, Outputs) and first.release.processing != "none":
                text += f"; {first.release.processing}"
            yield Notice(text, code="release", kind=name, count=len(steps))
        has_teacher = any(isinstance(s.release, TeacherProbabilities) for s in self.kinds.values())
        if has_teacher and instance_weights and policy.permits_instance_weights:
            arrays = (Probabilities.specs[name].reveals for name in ("log_odds", "class_prior"))
            text = f"instance_weights, with the teacher's probabilities: {' and '.join(arrays)}"
            yield Notice(text, code="release", kind="instance_weights")

    def _problems(self, step: Step, facts: Facts) -> Iterator[str]:
        """Yield the mistakes in a step's declaration, as phrases that complete "The step ..."."""
        release = step.release
        slots = step.inputs.values()
        arrays = release.shapes if isinstance(release, Sums) else ()
        for name in (step.name, *(slot.name for slot in slots), *arrays):
            if not _NAME.fullmatch(name) or name in _RUNTIME_NAMES:
                yield f"uses the name {name!r}, which is reserved or not a lowercase identifier"
        first = self.kinds[step.name]
        is_ledger_kind = step is first and not isinstance(release, _DECLARED_KINDS)
        if is_ledger_kind and (step.name in RESERVED_NAMES or STATISTICS.find(step.name)):
            yield "needs another name, since ledgers use this one for a release of the runtime"
        if not 0 < step.budget_weight < math.inf:
            yield "needs a positive, finite `budget_weight`"
        if step.compute is None and not isinstance(release, VoteSums):
            yield "has no function"
        if not all(0 <= index < MAX_STEPS for index in (step.round, *(s.round for s in slots))):
            yield f"needs rounds from 0 to {MAX_STEPS - 1}"
        if self.by_name[step.name][step.round] is not step:
            yield "is listed twice"
        if _terms(step) != _terms(first):
            yield "differs from the others of its name in more than its inputs and sizes"
        if any(self.inputs[slot.name, slot.round] != slot for slot in slots):
            yield "gives an input other shapes than another step does"
        if any(not (slot.is_student or slot.num_bytes) for slot in slots):
            yield "has an input without values"
        if step.after and step.round not in self.by_name.get(step.after, ()):
            yield f"comes `after` {step.after!r}, which its round lacks"
        yield from _release_problems(step, facts)


def _release_problems(step: Step, facts: Facts) -> Iterator[str]:
    """Yield how a step contradicts its release, as phrases that complete "The step ..."."""
    release = step.release
    if release and not step.reveals:
        yield "does not say what its release `reveals`"
    if isinstance(release, StatisticSums | Delivery):
        yield "has a release that only the runtime schedules (see `privacy.statistics`)"
    if type(step) is not Step or (release is not None and type(release) not in _RELEASE_TYPES):
        yield "subclasses `Step` or its release, which could claim a protection that it lacks"
    if isinstance(release, _DECLARED_KINDS) and not step.on_teacher:
        yield "releases outputs of the teacher, so it must be `on_teacher`"
    if isinstance(release, Outputs) and not step.individual:
        yield "releases arrays that cannot be summed, so it must be `individual`"
    if isinstance(release, ClippedSums) and (step.keeps_state or step.holds_out):
        yield "sees one record at a time, so it cannot keep state or hold out samples"
    if isinstance(release, VoteSums):
        yield from _vote_problems(step, release, facts)
    if isinstance(release, Predictions):
        rows = release.rows
        is_consecutive = isinstance(rows, range) and rows.step == 1
        if not is_consecutive or not 0 <= rows.start < rows.stop <= facts.num_queries:
            yield f"must predict a range of the {facts.num_queries} rows (see `needs_queries`)"


def _vote_problems(step: Step, release: VoteSums, facts: Facts) -> Iterator[str]:
    """Yield why the runtime could not cast a step's votes, as in :func:`_release_problems`."""
    if step.compute is not None or step.on_teacher:
        yield "releases votes, which the runtime computes, so it cannot have a function"
    limit = MAX_QUERIES if facts.queries_are_words else min(MAX_QUERIES, facts.num_queries)
    shape = release.shape
    if len(release.shapes) > 1 or shape[1:] != (facts.num_classes,) or shape[0] > limit:
        yield f"must release one array of votes, of the shape (≤ {limit}, {facts.num_classes})"
    model = step.inputs.get("model")
    if model is None or model.shapes != {"scores": shape} or model.at_most:
        yield "needs an input 'model', with 'scores' of the shape of its votes"
    if columns := step.inputs.get("columns"):
        shapes = {"weights": (len(facts.schema.fields),)} if facts.schema else None
        if shapes is None or columns.shapes != shapes or columns.at_most:
            yield "has an input 'columns', which needs 'weights' for each column of a table"


def _terms(step: Step) -> object:
    """Return the properties that all steps of a name must share, as they are approved together."""
    return (
        type(step.release),
        step.reveals,
        step.min_people,
        step.consent,
        step.individual,
        step.required,
        step.on_teacher,
    )
