"""The part of the interface for algorithms that distill the clients' teachers into global students.

A client trains its :class:`Teacher` under its policy's mechanism, and pays for that once. A step
that sees nothing else is post-processing. On the server, the outputs take three calls::

    probabilities = federation.teachers.predict()             # Teachers
    aggregate = federation.students.aggregate(probabilities)  # Students, Aggregate
    federation.students.distill(aggregate)
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, Protocol

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, GenericArray, Int64Array
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import Ensemble
from fedkd.data.types.base import Inputs
from fedkd.federation.releases.steps import Values
from fedkd.methods.base import Method
from fedkd.models.base import Classifier
from fedkd.pipeline.rounds import RoundsResult, RoundStudent, Selection, TeacherKind
from fedkd.transport.ground_cost import LabelSpace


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

    def fit(self) -> Mapping[str, float]:
        """Train it unless it is saved, and return its metrics. Under DP, they are public ones."""

    def probabilities(self, public_set: Literal["transfer", "test"] = "transfer") -> GenericArray:
        """Predict all queries, or another ``public_set``, shape (num_samples, num_classes).

        The values are rounded as the job sends them, by default to float16.
        """

    def bias(self) -> Float32Array:
        """Return its mean prediction on random inputs, KNOT's b_k, shape (num_classes,)."""

    def evaluate(self) -> Mapping[str, float]:
        """Return its noisy scores on the client's test data.

        Raises:
            ReleaseError: In any step but the one of ``teacher_steps`` that releases these scores.
        """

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


class Teachers(Protocol):
    """Takes the ``teacher_steps`` of the current round. A resumed run gets the stored replies."""

    def train(self) -> Mapping[str, Collection[str]]:
        """Have the round's clients train their teachers, unless they did in an earlier round.

        Call this only to take a step of your own before :meth:`predict`.

        Returns:
            The names of the steps that each client with a teacher accepts. There are none if a
            resumed run already has the round's predictions.
        """

    def predict(self, among: Collection[str] | None = None) -> Mapping[str, Values]:
        """Collect the teachers' probabilities, and what the methods need to weight them.

        Args:
            among: The clients to ask. By default, all of the round that can train a teacher.

        Returns:
            Each client's "probs", shape (num_queries, num_classes), read from disk on access. The
            only name is "sum" under secure aggregation, and if the privacy settings replace the
            teachers by a classifier that is fitted to the clients' statistics.

        Raises:
            QuorumError: If too few clients reply.
        """


class Aggregate(Protocol):
    """One round's teachers, each with the weight that the method gives it."""

    @property
    def method(self) -> Method:
        """The main distillation method."""

    @property
    def space(self) -> LabelSpace:
        """Its classes and ground cost."""

    @property
    def starts(self) -> Mapping[TeacherKind, Ensemble]:
        """What the first students of further rounds can learn from.

        That is the generator's classifier as "none", the "independent" teachers, or both in that
        order. If the job continues an earlier student, that student replaces the classifier.
        """

    @property
    def selection(self) -> Selection:
        """The round and the blend that cross-validation selected, if the run has folds."""

    def soft_labels(self) -> Float32Array:
        """Combine the teachers as the method does, shape (num_queries, num_classes)."""

    def refit(
        self, index: int, targets: Ensemble, rows: Int64Array | None, start: RoundStudent | None
    ) -> RoundStudent:
        """Train and save a round's student, with more control than ``Students.fit`` gives.

        Args:
            index: The round. A resumed run gets its saved student.
            targets: One of ``starts``, or a copy of it ``with_soft_labels``.
            rows: The queries to train on, shape (count,), or None for all.
            start: The student to continue from, if any.
        """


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

    def aggregate(self, predictions: Mapping[str, Values] | None = None) -> Aggregate:
        """Weight the teachers as each method says, such as by KNOT's confidence scores.

        Args:
            predictions: The result of ``federation.teachers.predict``. An algorithm that
                ``aggregates_predictions`` passes each client's "probs" on all queries instead, as
                ``federation.gather`` returns them. None stands for the generator's classifier.

        Raises:
            ReleaseError: If the predictions are invalid, or not those that the algorithm declares.
        """

    def distill(self, targets: Aggregate | FloatArray | RoundsResult) -> None:
        """Train, calibrate and save one student per method, with that method's loss.

        A method such as LELP first asks the same teachers for their subclasses or embeddings. Call
        this once or, in a ``RepeatedDistillation``, once per round.

        Args:
            targets: The result of :meth:`aggregate`, or your own soft labels of shape (num_queries,
                num_classes), whose rows are normalized. Without any aggregate, a row of zeros
                leaves its query out. A ``RoundsResult`` also has the students that led to them.

        Raises:
            QuorumError: If too few clients answer a method's request.
            ReleaseError: If the soft labels are invalid.
        """

    def score(self) -> float:
        """Return the last distilled student's log-likelihood on the data in ``[server]``."""
