"""What an algorithm's server function sees: the federation, its members and their sums."""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.callbacks import RoundMetrics
from fedkd.data.samples import format_truncated
from fedkd.data.types.base import Inputs
from fedkd.errors import Notice, QuorumError
from fedkd.federation.facts import Facts
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.steps import Values
from fedkd.federation.schedule import Schedule
from fedkd.federation.teacher_interface import Students, Teachers
from fedkd.pipeline.rounds import RoundStudent

if TYPE_CHECKING:
    pass


@dataclass(frozen=True)
class Member:
    """A client's description of itself, as sent to the server.

    Attributes:
        num_samples: The client's number of samples, capped at the size agreed for a deployment.
        steps: The names of the steps that the client accepts.
        has_student_architecture: Whether its own model could start from the student's weights.
        uncapped_samples: The client's number of samples without that cap.
    """

    num_samples: int
    steps: Collection[str] = ()
    has_student_architecture: bool = False
    uncapped_samples: int = 0


def declined_steps(schedule: Schedule, members: Mapping[str, Member]) -> Iterator[Notice]:
    """Yield one warning for each step that some clients decline, with their names."""
    for step in schedule.kinds:
        if clients := [name for name, member in members.items() if step not in member.steps]:
            text = (
                f"The privacy settings or models of {format_truncated(clients)} rule out {step!r}."
            )
            yield Notice(text, code="step_declined", kind=step, clients=clients)


def common_steps(members: Mapping[str, Member]) -> dict[str, Member]:
    """Limit each client to the steps that all clients accept, for secure aggregation.

    If two sums covered different clients, the server could subtract them to isolate a client.

    >>> common_steps({"a": Member(9, ["x", "y"]), "b": Member(5, ["y"])})["a"].steps
    ['y']
    """
    steps = sorted(set.intersection(*(set(member.steps) for member in members.values())))
    return {name: replace(member, steps=steps) for name, member in members.items()}


def read_only(arrays: Values) -> Values:
    """Return a view of a reply in which assigning to an array or a name raises an error.

    Replies are read from disk on each access, so an edit would otherwise be silently lost.
    """
    views = {name: np.asarray(array).view() for name, array in arrays.items()}
    for view in views.values():
        view.flags.writeable = False
    return MappingProxyType(views)


@dataclass(frozen=True)
class Part:
    """One term of a :class:`Total`: a client's release, or a secure sum of several releases.

    Attributes:
        clients: The clients that contributed.
        arrays: Their summed arrays, by name. They are :func:`read_only`.
        stddev: The standard deviation of the DP noise that they report in each value, or 0.
    """

    clients: tuple[str, ...]
    arrays: Values
    stddev: float = 0.0

    def __post_init__(self) -> None:
        vars(self)["arrays"] = read_only(self.arrays)


@dataclass(frozen=True)
class Total:
    """The sum of the clients' releases for one step, as ``Federation.sum`` returns it.

    ``total["name"]`` is one summed array. A total without clients is false, so ``if not total``
    detects an optional step that too few clients answered.

    Attributes:
        clients: The clients in the sum.
        parts: One per client, or with secure aggregation one for all. Each is read on access.
        stddev: The standard deviation of the DP noise in each value of the sum, or 0.
        encode: Applies the rounding or quantization with which a client sent its predictions.

    Example:
        >>> parts = [Part((name,), {"count": np.array([2.0])}) for name in "ab"]
        >>> Total(("a", "b"), parts)["count"]
        array([4.])
    """

    clients: tuple[str, ...] = ()
    parts: Sequence[Part] = ()
    stddev: float = 0.0
    encode: Callable[[Float64Array], FloatArray] = np.asarray

    def __bool__(self) -> bool:
        return bool(self.clients)

    def __getitem__(self, name: str) -> Float64Array:
        return self.arrays[name]

    @cached_property
    def arrays(self) -> Values:
        """All summed arrays by name, with the declared shapes."""
        total: dict[str, Float64Array] = {}
        for part in self.parts:
            for name, array in part.arrays.items():
                total[name] = total.get(name, 0.0) + array
        return total


class Federation(Protocol):
    """The server's access to the clients and the students, which ``Algorithm.run`` receives.

    The runtime stores the result of each finished step in a journal. To resume an interrupted run,
    it calls ``run`` again from the start, and answers those steps from the journal. ``run`` must
    therefore be deterministic, apart from what it computes in :meth:`once`.
    """

    @property
    def facts(self) -> Facts:
        """The job's public sizes and schema."""

    @property
    def seed(self) -> int:
        """The seed of the run."""

    @property
    def queries(self) -> Inputs:
        """The public or synthetic transfer set, if the algorithm has one."""

    @property
    def clients(self) -> Sequence[str]:
        """The names of all clients of the job, present or not."""

    @property
    def members(self) -> Mapping[str, Member]:
        """The clients that were present when the run began, by name."""

    @property
    def students(self) -> Students:
        """Trains the global students, if the algorithm has any."""

    @property
    def cache_dir(self) -> Path:
        """The server's directory for the features of frozen encoders."""

    @property
    def teachers(self) -> Teachers:
        """Trains and queries the clients' teachers, if ``student_source`` is "teachers"."""

    def begin_round(self, index: int, among: Collection[str]) -> None:
        """Start round ``index``, with the sampled clients ``among`` and its own students."""

    def replace_absent(self, index: int, sampled: Sequence[str], names: Sequence[str]) -> list[str]:
        """Replace the absent clients of a sample in a deployment. A resumed run gets the same ones.

        The sample keeps its size, and thus its quorum. If too many of its clients leave before they
        have finished a step, the runtime replaces those too, and calls ``run`` again.

        Args:
            index: The round.
            sampled: The clients that were drawn.
            names: The clients that they were drawn from.
        """

    def present(self, *, sampled_only: bool = True) -> Mapping[str, Member]:
        """Ask which clients are available now. A resumed run may get a different answer.

        Args:
            sampled_only: Whether to return only the clients that were sampled for this round.

        Raises:
            QuorumError: If too few clients are available.
        """

    def require_quorum(self, stage: str, clients: Collection[str]) -> None:
        """Raise ``QuorumError`` for the named ``stage`` if ``clients`` are too few."""

    def lacks_budget(self, error: QuorumError) -> bool:
        """Return whether exhausted privacy budgets caused an error, so that no retry can help."""

    def send(
        self,
        name: str,
        index: int,
        value: Mapping[str, Any] | RoundStudent,
        *,
        to: str | None = None,
    ) -> None:
        """Set the input of round ``index``. A client gets it before the first step that reads it.

        Args:
            name: The name of an ``Input`` in the schedule.
            index: Its round.
            value: Arrays by name, with the declared shapes, or a student.
            to: The client that gets this value, if the input is declared ``per_client``.

        Raises:
            ReleaseError: If the input is not scheduled, has other shapes or had another value,
                or if ``to`` does not match its declaration.
        """

    def sum(
        self,
        name: str,
        index: int,
        among: Collection[str] | None = None,
        *,
        parameters: Fields | None = None,
    ) -> Total:
        """Have the clients take a step, and add their releases with any masks and noise.

        Args:
            name: The step. If it has no release, the total only lists the clients that took it.
            index: Its round.
            among: The clients to ask, of those that accept it. By default, all of them. A step
                has one total per round, so give each group of clients a step of its own.
            parameters: The statistic's parameters, if ``name`` is one of ``privacy.statistics``.
                Each statistic is a step of round 0, which is summed once per run, into a single
                part.

        Raises:
            ReleaseError: If the step is not scheduled, one of its inputs was not sent, or
                ``among`` names an unknown client or differs from an earlier call for this round.
            QuorumError: If it is ``required``, and too few clients reply.
        """

    def gather(
        self,
        name: str,
        index: int,
        among: Collection[str] | None = None,
        *,
        save_as: str = "",
    ) -> Mapping[str, Values]:
        """Like :meth:`sum` for an ``individual`` step, but return each client's arrays by name.

        For a step on the teachers, the replies come from the clients that are available. A resumed
        run can thus get other clients' replies, so compute what depends on them in :meth:`once`.

        The replies are read-only. To change them, build a new dictionary with new arrays.

        Args:
            name: The step.
            index: Its round.
            among: The clients to ask.
            save_as: The name under which methods find a teacher's outputs; by default, their kind.
        """

    def once(self, key: str, compute: Callable[[], Arrays]) -> Arrays:
        """Compute arrays and store them, so that a resumed run gets exactly the same values.

        Use this for results that may not be reproducible, such as those of training on a GPU.
        Clients refuse an input that differs from the one they already got for that round.

        Args:
            key: A name for the result that is unique in the run.
            compute: Returns the arrays by name. It is not called if they are already stored.
        """

    def report(self, event: RoundMetrics | Notice) -> None:
        """Show the user an ``event``: the outcome of a round, or a warning."""
