"""The part of the interface for algorithms that distill the clients' teachers into global students.

A client trains its :class:`Teacher` under its policy's mechanism, and pays for that once. A step
that sees nothing else is post-processing. The server passes such releases on to :class:`Students`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, GenericArray
from fedkd.aggregation.config import AggregationConfig
from fedkd.data.types.base import Inputs
from fedkd.federation.releases.steps import Values
from fedkd.methods.base import Method
from fedkd.methods.subclass.query import FollowUpQuery
from fedkd.models.base import Classifier
from fedkd.pipeline.rounds import RoundsResult, RoundStudent


class Teacher(Protocol):
    """All that a step ``on_teacher`` sees of its client. It has no private samples."""

    @property
    def name(self) -> str:
        """The client's name."""

    @property
    def seed(self) -> int:
        """The seed of the run."""

    @property
    def queries(self) -> Inputs:
        """All queries."""

    def probabilities(self) -> GenericArray:
        """Return its class probabilities, shape (num_queries, num_classes)."""

    def outputs(self, key: str, compute: Callable[[Classifier], Float64Array]) -> GenericArray:
        """Apply a function to its network once per ``key``, and round as the job's encoding does.

        Raises:
            ReleaseError: If it is pretrained, and so has no layers, or if the values overflow.
        """

    def learn(self, samples: Sequence[Any], soft_labels: Float64Array) -> None:
        """In a step that ``keeps_state``, train it on queries and then again on its private data.

        Args:
            samples: Some of the queries.
            soft_labels: Their targets, shape (len(samples), num_classes).
        """


@dataclass(frozen=True)
class TeacherReplies:
    """The ``clients`` whose teachers are distilled, and any ``scores`` on their own test data."""

    clients: Collection[str]
    scores: Mapping[str, Values]


class TeacherSource(Protocol):
    """An algorithm's steps for one set of students. A resumed run skips them if all have ended."""

    def predict(self) -> TeacherReplies:
        """Take the steps that release ``TeacherProbabilities``, and any that they depend on."""

    def follow_up(self, queries: Sequence[FollowUpQuery], clients: Collection[str]) -> None:
        """Gather the outputs that the methods ask for, and save each under its query's name."""


@dataclass(frozen=True)
class Distilled:
    """An algorithm's view of one set of students.

    Attributes:
        clients: Those whose teachers they learned from.
        soft_labels: Returns the main method's ensemble, shape (num_rows, num_classes).
        score: Returns the main student's log-likelihood on the server's validation data.
    """

    clients: Collection[str]
    soft_labels: Callable[[], Float32Array]
    score: Callable[[], float]


class Students(Protocol):
    """Trains the global students, one per method. The last ones are the result of the run."""

    @property
    def methods(self) -> Sequence[Method]:
        """The distillation methods, the main one first."""

    @property
    def aggregation(self) -> AggregationConfig:
        """Their aggregation of independent teachers."""

    @property
    def has_generator(self) -> bool:
        """Whether the clients' statistics give a classifier."""

    def fit(self, index: int, soft_labels: FloatArray) -> RoundStudent:
        """Train a student to ``send``, with the main method. It continues from the last one.

        Args:
            index: Its round, which must be later than that of the last one.
            soft_labels: Its targets, as for :meth:`distill`.

        Returns:
            The student, which has its ``logits`` on the queries.
        """

    def distill(
        self,
        teachers: FloatArray | TeacherSource | None = None,
        rounds: Callable[[], RoundsResult] | None = None,
        *,
        rows: range | None = None,
    ) -> Distilled:
        """Train the students of the current round, from those of the last if there was one.

        Args:
            teachers: What they learn from. A custom algorithm calls this once, and passes only soft
                labels of shape (num_queries, num_classes). Each row is normalized, and a row of
                zeros leaves its query out. Built-in ones default to the generator's classifier.
            rounds: Improves on that with ``federation.distiller``, and returns other soft labels.
            rows: The queries that the teachers predict. By default, all of them.

        Raises:
            QuorumError: If too few clients reply.
            ReleaseError: If the soft labels are invalid.
        """
