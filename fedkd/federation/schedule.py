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

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property, partial
from itertools import chain, islice
from typing import Any, Literal, Self

import numpy as np

from fedkd.data.types.storage import fingerprint
from fedkd.errors import Notice, PolicyError, ReleaseError, ScenarioError
from fedkd.federation.client_config import Facts
from fedkd.federation.privacy.config import (
    RESERVED_NAMES,
    PrivacyPolicy,
    get_mechanism,
)
from fedkd.federation.privacy.policy import check_accepts, check_statistics
from fedkd.federation.protocol.fields import GENERATOR_FIELD
from fedkd.federation.protocol.input_encoding import (
    flatten_arrays,
    pack_shapes,
    unpack_arrays,
    unpack_shapes,
)
from fedkd.federation.releases import STATISTICS
from fedkd.federation.releases.base import WITHOUT_MECHANISM, Protections, describe_threshold
from fedkd.federation.releases.replies import StepReceipt
from fedkd.federation.releases.statistic import Shapes
from fedkd.federation.releases.steps import (
    ClippedSums,
    Delivery,
    Outputs,
    Predictions,
    Scalars,
    StatisticSums,
    StepRelease,
    Sums,
    TeacherProbabilities,
    Values,
    VoteSums,
)
from fedkd.federation.requests import RequestSpec
from fedkd.generators.exact_votes import MAX_QUERIES
from fedkd.models import is_trainable
from fedkd.models.spec import ModelSpec

# Ledgers record these releases under the kind that they declare, and others under the step's name.
_DECLARED_KINDS = (Outputs, Scalars, TeacherProbabilities)
_RELEASE_TYPES = (*_DECLARED_KINDS, Predictions, Sums, ClippedSums, VoteSums)
MAX_STEPS = 10_000  # A few bytes of an untrusted job can ask for any number of rounds.
_RUNTIME_NAMES = (GENERATOR_FIELD, "masked", "origin", "final_student", "local_evaluation")
_NAME = re.compile("[a-z][a-z0-9_]{0,39}")  # Names become directories and fields of messages.


@dataclass(frozen=True)
class Input:
    """The declaration of a value that the server sends to clients, such as soft labels.

    A client accepts only one value per name and round, so that the server cannot probe its data by
    repeating a step with other values.

    Attributes:
        name: The name under which the server sends it.
        round: The round in which the server sends it. Steps of later rounds can read it too.
        shapes: The shapes of its arrays, whose values must be finite. None stands for the weights
            of the job's student.
        dtype: The precision in which the arrays are sent, or "uint8" for bytes.
        at_most: Whether ``shapes`` are upper bounds, since the sizes are not known at approval.
        check: Takes the arrays as they arrive, and raises ``ReleaseError`` to refuse them.
        per_client: Whether each client gets its own value, from ``send(..., to=client)``. This
            rules out secure aggregation.
    """

    name: str
    round: int
    shapes: Shapes | None = None
    _: KW_ONLY
    dtype: Literal["float16", "float32", "float64", "uint8"] = "float64"
    at_most: bool = False
    check: Callable[[Values], None] | None = None
    per_client: bool = False

    @property
    def num_bytes(self) -> int:
        """The largest size of the encoded arrays, or 0 if the input is the student."""
        shapes = self.shapes or {}
        header = pack_shapes(shapes) if self.at_most else b""
        return len(header) + np.dtype(self.dtype).itemsize * sum(map(math.prod, shapes.values()))

    @property
    def is_student(self) -> bool:
        """Whether the input consists of the student's weights."""
        return self.shapes is None

    def encode(self, arrays: Any) -> bytes:
        """Serialize arrays for sending, or raise ``ReleaseError`` if they do not fit the input."""
        shapes = self.shapes or {}
        header = b""
        if self.at_most:
            shapes = {name: np.shape(arrays.get(name)) for name in shapes}
            header = pack_shapes(shapes)
        data = header + flatten_arrays(arrays, shapes).astype(self.dtype).tobytes()
        self.decode(data)
        return data

    def decode(self, data: bytes) -> Values:
        """Return the arrays in untrusted ``data``, or raise ``ReleaseError`` if it is invalid."""
        shapes = self.shapes or {}
        if self.at_most:
            shapes, data = unpack_shapes(data, shapes)
        return unpack_arrays(data, shapes, self.dtype)


@dataclass(frozen=True)
class Step:
    """The declaration of one computation on a client in one round, and of what it sends back.

    A client runs a step once, and answers a repeated request with the stored result. A later round
    deletes large ``Sums`` and replaced teachers, and the client then refuses requests for those.

    Attributes:
        name: A lowercase identifier. Steps of one name may differ only in their round, inputs and
            sizes, because a client accepts or declines them together.
        round: The round, for progress and traffic. Any numbering from 0 will do.
        compute: Called as ``compute(site, **inputs)``, and returns the release's arrays by name.
            The steps that the runtime adds for the job's statistics and final student have none,
            and neither has a step that releases ``VoteSums``.
        release: The type and shapes of what leaves the client, such as ``Sums`` or ``Predictions``.
            With None, the client only confirms that it has taken the step.
        reveals: What the release contains and can reveal, as a noun phrase for the operator.
        min_people: The number of people who must use a word for the release to have it, if the
            step has such a threshold. The operator is told the larger of this and the client's
            ``min_document_frequency``, so ``compute`` must also obey ``site.data.min_frequency``.
        inputs: The values from the server that ``compute`` gets, by the name of its argument.
        check: Takes the same inputs as ``compute``, without the site, and raises ``ReleaseError``
            if they do not fit together.
        after: The name of any step of the same round whose function must have run before.
        individual: Whether the server needs each client's release, which rules out secure
            aggregation. Only such a step can be gathered.
        required: Whether the run stops, to be resumed later, if too few clients reply. Otherwise,
            the step then has an empty total.
        weighted: Whether the step reads ``site.share``, the client's fraction of the samples.
        holds_out: Whether the step needs validation samples, which the client then keeps out of all
            training.
        on_teacher: Whether it gets a :class:`~fedkd.algorithms.Teacher` in place of the
            site. It then only post-processes what the policy's mechanism has protected. Such steps
            come from ``teacher_steps`` and ``codistillation_step``.
        keeps_state: Whether the step uses state that lasts from round to round, such as
            ``site.model`` or ``site.state_dir``.
        trains: Whether it trains a model, for estimates of cost and for Ray's resources.
        epochs: The number of epochs that the step trains for, if the job's settings choose it.
        reads_embeddings: Whether it reads ``record.embedding``.
        budget_weight: The steps with ``ClippedSums`` divide their DP budget in proportion to this.
        statistics_share: Set this below 1 to share one DP budget with the statistics behind the
            generator's classifier. The statistics keep this fraction, and the noisy steps divide
            the rest. See ``Algorithm.student_source``.
        consent: Entries that it needs in a policy's ``allow`` list. A plugin's step always needs
            "ALGORITHM.STEP" as well, such as "fd.class_means".
        supports: Takes the settings of a client's model, and returns whether that model can take
            the step. By default, any model can, except that a step that ``trains`` and
            ``keeps_state`` needs one that learns by gradient descent.

    Example:
        >>> import numpy as np
        >>> def count(record):
        ...     return {"sizes": np.eye(3)[record.label]}
        >>> sizes = ClippedSums({"sizes": (3,)}, max_norm=1)
        >>> Step("sizes", 1, count, sizes, reveals="the class sizes").num_queries
        1
    """

    name: str
    round: int
    compute: Callable[..., Mapping[str, Any] | None] | None
    release: StepRelease | None = None
    _: KW_ONLY
    reveals: str = ""
    min_people: int | None = None
    inputs: Mapping[str, Input] = field(default_factory=dict)
    check: Callable[..., None] | None = None
    after: str = ""
    individual: bool = False
    required: bool = True
    weighted: bool = False
    holds_out: bool = False
    on_teacher: bool = False
    keeps_state: bool = False
    trains: bool = False
    epochs: int = 0
    reads_embeddings: bool = False
    budget_weight: float = 1.0
    statistics_share: float = 1.0
    consent: tuple[str, ...] = ()
    supports: Callable[[ModelSpec], bool] | None = None

    def describe(self, min_document_frequency: int) -> str:
        """Say what the release ``reveals`` at a client with this setting in its policy."""
        return describe_threshold(self.reveals, self.min_people, min_document_frequency)

    @property
    def function(self) -> object:
        """The step's ``compute``, without any arguments that ``functools.partial`` has bound."""
        return self.compute.func if type(self.compute) is partial else self.compute

    @property
    def has_own_entry(self) -> bool:
        """Whether a client's ``allow`` list must name this very step, as "ALGORITHM.STEP"."""
        return any("." in entry for entry in self.consent)

    @property
    def protections(self) -> Protections:
        """The types of privacy mechanism under which a client may take the step."""
        if self.on_teacher and self.release:
            return self.release.protections
        # Nothing bounds one record's effect on a function that sees all samples. DP thus rules out
        # such a step even without a release, since its failure or delay could reveal a record.
        if self.release is None:
            return WITHOUT_MECHANISM
        return self.release.protections

    @property
    def spec(self) -> RequestSpec:
        """The types of reply that the step may have, and whether they can spend privacy budget."""
        replies = self.release.replies if self.release else (StepReceipt,)
        has_arrays = self.release is not None and not isinstance(self.release, Scalars)
        return RequestSpec((), replies, spends_budget=has_arrays)

    @property
    def num_queries(self) -> int:
        """What the step counts toward a policy's ``max_queries``. A sum counts as one query."""
        return len(self.release.rows) if self.release else 0

    @property
    def changes_teacher(self) -> bool:
        """Whether the step gives the client a new teacher for this round and the later ones."""
        return self.on_teacher and self.keeps_state

    @property
    def uses_student(self) -> bool:
        """Whether the student is among its inputs."""
        return any(slot.is_student for slot in self.inputs.values())

    @property
    def has_per_client_inputs(self) -> bool:
        """Whether the server may give each client other values."""
        return any(slot.per_client for slot in self.inputs.values())

    def digest(self, hash_of: Callable[[Input], str], queries_id: str, total_samples: int) -> str:
        """Hash all that the server chose for this step. The clients of a secure sum sign it.

        The signatures prove that all clients got the same inputs. Otherwise, the server could send
        all but one client inputs for which it knows the outputs, and subtract these from the sum to
        read the remaining client's release (Pasquini et al., 2022).

        Args:
            hash_of: Returns the hash of an input's value.
            queries_id: The fingerprint of the queries.
            total_samples: The size of all clients in a ``weighted`` step, or else 0.
        """
        hashes = map(hash_of, self.inputs.values())
        return fingerprint([self.name, str(self.round), queries_id, str(total_samples), *hashes])


@dataclass(frozen=True)
class Admission:
    """Decides which steps a client takes, from public settings alone.

    The server learns which steps a client declines, so the decision must not depend on private
    data.

    Attributes:
        policy: The client's policy for the job.
        teacher: The settings of the client's own model.
        deployed: Whether the client is deployed. Unlike a simulated one, it has to opt in to
            releases beyond the defaults.
        secure: Whether the job has secure aggregation.
    """

    policy: PrivacyPolicy
    teacher: ModelSpec
    _: KW_ONLY
    deployed: bool
    secure: bool

    def check(self, step: Step) -> None:
        """Raise ``PolicyError``, with the responsible key, if the client declines a step."""
        subject = f"the step {step.name!r}"
        is_statistic = isinstance(step.release, StatisticSums)
        mechanism = get_mechanism(self.policy.for_statistics() if is_statistic else self.policy)
        if mechanism.protection not in step.protections:
            raise PolicyError(
                f"$key is $value, which does not protect {subject}.",
                key="privacy.mechanism",
                value=mechanism.name,
                code="unprotected",
                hint="Choose another mechanism or method. A step that reads private samples needs "
                "'gaussian' and `ClippedSums`.",
            )
        check_accepts(self.policy, *step.consent, deployed=self.deployed)
        if is_statistic:
            check_statistics(self.policy, deployed=self.deployed)
        self.check_inputs(step)
        if step.individual and self.secure:
            message = f"$key hides each client's own reply, which {subject} needs."
            hint = "Turn it off, or use an algorithm that only needs sums."
            raise PolicyError(message, key="privacy.secure_aggregation", value=True, hint=hint)
        if step.weighted and self.secure and not step.release:
            # Clients verify the total size as part of a secure sum, and this step has none. With a
            # false total, the server could single out the largest client through the state that the
            # step leaves, and so in a later sum.
            message = f"$key cannot verify the total size for {subject}, which has no release."
            hint = "Read `site.share` in the step that releases the weighted values."
            raise PolicyError(message, key="privacy.secure_aggregation", value=True, hint=hint)
        is_ensemble = mechanism.trains_teacher and mechanism.spends_per_release
        if step.keeps_state and is_ensemble:
            message = f"$key is $value, whose ensemble of teachers cannot take {subject}."
            raise PolicyError(message, key="privacy.mechanism", value=mechanism.name)
        is_protected = mechanism.unit is None or mechanism.protection == "dp-training"
        if step.on_teacher and step.has_own_entry and not is_protected:
            # PATE protects only the teachers' votes, by adding noise to them. The teachers
            # themselves are not private, so a plugin's function on them would have no guarantee.
            raise PolicyError(
                f"$key is $value, whose teacher is not private, so {subject} may not read it.",
                key="privacy.mechanism",
                value=mechanism.name,
                code="unprotected",
                hint="Use 'dp-sgd', which makes the teacher itself private.",
            )
        if step.supports:
            is_supported = step.supports(self.teacher)
        else:
            is_supported = is_trainable(self.teacher.model) or not (
                step.trains and step.keeps_state
            )
        if not is_supported:
            message = f"$key is $value, which cannot take {subject}."
            hint = "Use a teacher that fedkd trains, with a hidden layer if it shares embeddings."
            raise PolicyError(message, key="teacher.model", value=self.teacher.model, hint=hint)

    def check_inputs(self, step: Step) -> None:
        """Raise ``PolicyError`` for per-client inputs in a job with secure aggregation.

        The server could send all but one client inputs for which it knows the outputs, and read the
        remaining client's release from the sum (Pasquini et al., 2022). A step without a release is
        refused too, because it can store its inputs for a later step.
        """
        if self.secure and step.has_per_client_inputs:
            message = f"$key cannot hide a client that gets its own inputs, as in {step.name!r}."
            hint = "Turn it off, or use an algorithm that sends all clients the same inputs."
            raise PolicyError(message, key="privacy.secure_aggregation", value=True, hint=hint)

    def refusal(self, step: Step) -> PolicyError | None:
        """Return the error of :meth:`check`, if any."""
        try:
            self.check(step)
        except PolicyError as error:
            return error
        return None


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
        """Raise ``PolicyError`` if a client declines a required step, or every step."""
        # Under secure aggregation, every client would decline a step with per-client inputs, so
        # refuse the job even if that step is optional.
        for step in self._with_per_client_inputs.values():
            admission.check_inputs(step)
        # A client may decline every step if the steps share the statistics' budget. It then still
        # contributes its statistics, which get the whole budget.
        takes_none = not self.admitted(admission) and self.statistics_share == 1
        for step in self.kinds.values():
            # Under secure aggregation, no client may decline to update its teacher. Its predictions
            # would cancel in the difference of two rounds' sums, which then hides fewer clients.
            if step.required or takes_none or (step.changes_teacher and admission.secure):
                admission.check(step)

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

    def describe(self, policy: PrivacyPolicy) -> Iterator[Notice]:
        """Say how often each release can be asked for, and what it reveals under a policy."""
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
