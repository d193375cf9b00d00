"""The part of the interface for algorithms that distill the clients' teachers into global students.

A :class:`Teacher` is the model that a client trains on its private data. It predicts the *queries*,
which are unlabeled samples that all parties have. The runtime trains it under the client's privacy
mechanism. With DP-SGD, for example, training spends the budget, and a step that sees only the
teacher is post-processing, which costs no more.

On the server, three calls lead from the teachers to the students. The comments name the
interfaces::

    probabilities = federation.teachers.predict()             # Teachers
    aggregate = federation.students.aggregate(probabilities)  # Students, Aggregate
    federation.students.distill(aggregate)
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, Protocol

from fedkd._utils.arrays import Float32Array, Float64Array, FloatArray, GenericArray, Int64Array
from fedkd.aggregation.ensemble import Ensemble
from fedkd.calibration.selection import Selection
from fedkd.calibration.validation import ValidationSums
from fedkd.data.types.base import Inputs
from fedkd.federation.releases.steps import Values
from fedkd.methods.base import Method
from fedkd.models.base import Classifier
from fedkd.pipeline.rounds import RoundsResult, RoundStudent, TeacherKind
from fedkd.transport.ground_cost import LabelSpace


class Teacher(Protocol):
    """A client's private model, which a step ``on_teacher`` gets in place of a ``Site``.

    It has no private samples, so the step sees them only through the model, which the runtime
    trains under the client's privacy mechanism.
    """

    @property
    def name(self) -> str:
        """The client's name."""

    @property
    def seed(self) -> int:
        """The seed of the run."""

    @property
    def queries(self) -> Inputs:
        """The whole transfer set, even if the round covers only a part of it."""

    def fit(self) -> Mapping[str, float]:
        """Train the teacher unless it is saved, and return its metrics (under DP, public ones)."""

    def probabilities(self, public_set: Literal["transfer", "test"] = "transfer") -> GenericArray:
        """Predict all queries, or another ``public_set``, shape (num_samples, num_classes).

        The values are rounded as the job sends them, by default to float16.
        """

    def bias(self) -> Float32Array:
        """Return the teacher's mean prediction on random inputs, shape (num_classes,).

        This is the bias vector b_k, from which KNOT's ``bias`` weights measure a teacher's
        confidence.
        """

    def evaluate(self) -> Mapping[str, float]:
        """Return the teacher's noisy scores on the client's test data.

        Raises:
            ReleaseError: In any step but the one of ``teacher_steps`` that releases these scores.
        """

    def outputs(self, key: str, compute: Callable[[Classifier], Float64Array]) -> GenericArray:
        """Compute other outputs of the teacher's network, rounded as the job sends them.

        Args:
            key: A name for the result, which is computed only once.
            compute: Takes the network, and returns an array such as its embeddings of the queries.

        Raises:
            ReleaseError: If the teacher is pretrained, so that its layers are not accessible, or if
                the values overflow.
        """

    def learn(self, samples: Sequence[Any], soft_labels: Float64Array) -> None:
        """Train the teacher on soft labels and then on private data, if the step ``keeps_state``.

        Args:
            samples: Some of the queries.
            soft_labels: Their targets, shape (len(samples), num_classes).
        """


class Teachers(Protocol):
    """The server's access to the clients' teachers, available as ``federation.teachers``.

    Its methods ask the clients to take the current round's ``teacher_steps``. A resumed run gets
    the stored replies instead.
    """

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
            teachers by a classifier that is fitted to the clients' statistics. They are read-only.
            To change them, pass ``predict`` to ``teacher_steps``.

        Raises:
            QuorumError: If too few clients reply.
        """


class Aggregate(Protocol):
    """One round's teachers, each with the weight that the method gives it.

    ``Students.aggregate`` returns it, and most algorithms just pass it to ``Students.distill``. Its
    members serve algorithms that go on for further rounds.
    """

    @property
    def method(self) -> Method:
        """The main distillation method."""

    @property
    def space(self) -> LabelSpace:
        """The classes, and the main method's ground cost between them."""

    @property
    def starts(self) -> Mapping[TeacherKind, Ensemble]:
        """The ensembles from which an algorithm can train its first students, by kind of teacher.

        The key "none" holds the classifier that is fitted to the clients' statistics, without any
        teacher. "independent" holds the teachers that the clients trained on their own data. If
        both exist, they come in that order. If the job continues an earlier student, that student
        replaces the classifier.
        """

    @property
    def selection(self) -> Selection:
        """The round and the blend that cross-validation selected, if the run has folds."""

    def soft_labels(self) -> Float32Array:
        """Combine the teachers as the method does, shape (num_queries, num_classes)."""

    def embed(self, samples: Sequence[Any]) -> Float32Array:
        """Return the frozen features of ``samples``, shape (num_samples, dim).

        They come from the model whose features the clients' statistics describe, if there is one.
        """

    def refit(
        self,
        index: int,
        targets: Ensemble,
        rows: Int64Array | None,
        start: RoundStudent | None,
        *,
        is_round: bool = True,
    ) -> RoundStudent:
        """Train and save a round's student, with more control than ``Students.fit`` gives.

        Its weights may be rounded for the download. Its logits are those of the saved weights.

        Args:
            index: The round. A resumed run gets its saved student.
            targets: One of ``starts``, or a copy of it ``with_soft_labels``.
            rows: The queries to train on, shape (count,), or None for all.
            start: The student to continue from, if any.
            is_round: Whether the run's history gets an entry for it.
        """


class ServerSite(Protocol):
    """The server's labeled data, as a participant of the rounds that needs no messages."""

    @property
    def num_samples(self) -> int:
        """The number of labeled samples, including those that are held out."""

    def sum(self, name: str, index: int) -> Values:
        """Take a step on the server's samples, with a client's clipping but without any noise.

        Call it after ``federation.sum`` for the same step, and before any step of a later round.

        Args:
            name: A step that releases ``ClippedSums``, and whose inputs are arrays for all clients.
            index: Its round. A resumed run gets the stored result.

        Returns:
            The summed arrays by name, in the shapes and units of the clients' total.

        Raises:
            ReleaseError: If it is another kind of step, or one of its inputs was not sent.
        """

    def validate(self, index: int, student: RoundStudent, first: RoundStudent) -> ValidationSums:
        """Return the validation statistics of student ``index``, blended with student 0."""

    def teach(
        self, index: int, student: RoundStudent, rows: range, share: float, temperature: float
    ) -> Float64Array:
        """Train an anchored teacher with the student's architecture and settings.

        Args:
            index: The round. A resumed run gets its stored result.
            student: The student that the teacher is anchored to.
            rows: The queries of the round.
            share: The server's fraction of the weight of all teachers.
            temperature: Softens the anchor and the result.

        Returns:
            Probabilities at ``temperature``, shape (len(rows), num_classes).
        """


class Students(Protocol):
    """The server's trainer of global students, available as ``federation.students``.

    It trains one student per distillation method. Those from the last call of :meth:`distill` are
    the result of the run.
    """

    @property
    def methods(self) -> Sequence[Method]:
        """The distillation methods, the main one first."""

    @property
    def has_generator(self) -> bool:
        """Whether the clients' statistics give a classifier."""

    @property
    def are_linear(self) -> bool:
        """Whether the students are linear models that are fitted on the full batch."""

    @property
    def server_site(self) -> ServerSite | None:
        """The data in ``[server]`` and any stand-ins of a parent, if they join the rounds."""

    def fit(self, index: int, soft_labels: FloatArray) -> RoundStudent:
        """Train an intermediate student to ``send`` to the clients, starting from the previous one.

        Args:
            index: The round, which must be later than that of the previous student.
            soft_labels: The targets for the main method's loss, shape (num_queries, num_classes).

        Returns:
            The student, which has its ``logits`` on the queries. Its weights are deleted once it is
            neither the latest student nor a step's input, and you no longer refer to this object.
        """

    def aggregate(self, predictions: Mapping[str, Values] | None = None) -> Aggregate:
        """Weight the teachers as each method says, such as by KNOT's confidence scores.

        Args:
            predictions: The result of ``federation.teachers.predict``. If ``student_source`` is
                "predictions", pass each client's "probs" on all queries instead, as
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
