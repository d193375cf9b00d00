"""One-shot distillation: independent teachers predict the queries once.

::

    teachers ─► probabilities ─► soft labels ─► [ subclasses or embeddings ] ─► students
    (clients)   (clients)                         (clients)

This is the protocol of KNOT (Bhardwaj et al., 2022) and, with the part in brackets, of LELP (Loo et
al., 2024). No step sees private data except through the teacher, so DP-SGD or PATE covers them all.
Other algorithms with a global student begin with the same steps, or repeat them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np
from pydantic import Field

from fedkd.aggregation.config import AggregationConfig
from fedkd.callbacks import RoundMetrics
from fedkd.federation.algorithm import Algorithm, Federation, Member, Opening
from fedkd.federation.protocol.client_config import Facts
from fedkd.federation.releases import ARRAY_RELEASES
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.predictions import Bias, Probabilities
from fedkd.federation.releases.replies import Evaluation, TrainingMetrics, check_scores
from fedkd.federation.releases.steps import Outputs, Scalars, TeacherProbabilities, Values
from fedkd.federation.schedule import Input, Step, built_in
from fedkd.federation.teachers import Teacher, TeacherReplies
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass.query import FollowUpKind, FollowUpQuery, describe_query

TRAIN = "train"
PREDICT = "predict_transfer"
PREDICT_TEST = "predict_test"
BIAS = "bias"
EVALUATE = "evaluate"

FollowUp = tuple[FollowUpKind, SubclassConfig]


def follow_up(
    kind: FollowUpKind, split: SubclassConfig, teacher: Teacher, soft_labels: Values
) -> Arrays:
    """Client step: return the teacher's pseudo-subclass probabilities or embeddings of the queries.

    Args:
        kind: Which of the two.
        split: How each class is split.
        teacher: The teacher. The weights of its last layer are used, but never sent.
        soft_labels: The ensemble's ``probs``, so that all teachers split the same samples.
    """
    from fedkd.pipeline.follow_up import compute_follow_up  # noqa: PLC0415  # imports PyTorch

    query = FollowUpQuery(kind, split, soft_labels["probs"].astype(np.float16))
    compute = partial(
        compute_follow_up, inputs=teacher.queries, query=query, name=teacher.name, seed=teacher.seed
    )
    arrays = {str(kind): teacher.outputs(query.name, compute)}
    if kind == "embeddings":
        arrays["probs"] = teacher.probabilities()
    return arrays


@dataclass(frozen=True)
class TeacherRequests:
    """The outputs that methods and baselines need of independent teachers, besides probabilities.

    Attributes:
        num_bias_inputs: The number of random inputs behind each teacher's bias vector, or 0.
        follow_ups: The kind and settings of each method's request for subclasses or embeddings.
        predicts_test: Whether teachers predict the test set, which only simulated clients have.
        evaluates: Whether they report their scores on their own test data.

    Example:
        >>> steps = TeacherRequests(num_bias_inputs=20).steps(Facts(3, 50), 0, range(50))
        >>> [(step.name, step.num_queries) for step in steps]
        [('train', 0), ('predict_transfer', 50), ('bias', 20)]
    """

    num_bias_inputs: int = 0
    follow_ups: tuple[FollowUp, ...] = ()
    predicts_test: bool = False
    evaluates: bool = False

    @property
    def follow_up_steps(self) -> dict[str, FollowUp]:
        """The follow-ups, by the name of their step and of its input."""
        return {f"{asked[0]}_{number}": asked for number, asked in enumerate(self.follow_ups, 1)}

    def steps(self, facts: Facts, index: int, rows: range) -> Iterator[Step]:
        """Yield the steps of round ``index``, in which the teachers predict these queries."""
        step = partial(Step, round=index, compute=built_in, on_teacher=True)
        yield step(
            TRAIN,
            release=Scalars(TrainingMetrics),
            reveals=TrainingMetrics.reveals,
            trains=True,
            consent=("predictions",),
        )
        yield step(
            PREDICT,
            release=TeacherProbabilities(rows),
            reveals=Probabilities.reveals,
            consent=("predictions",),
        )
        if self.num_bias_inputs:
            bias = Outputs(Bias(num_classes=facts.num_classes), range(self.num_bias_inputs))
            yield step(
                BIAS,
                release=bias,
                reveals=Bias.reveals,
                individual=True,
                consent=("bias",),
            )
        if self.predicts_test and facts.num_test:
            yield step(
                PREDICT_TEST,
                release=TeacherProbabilities(range(facts.num_test), "test"),
                reveals="class probabilities for the test set",
                required=False,
                consent=("test_predictions",),
            )
        if self.evaluates:
            yield step(
                EVALUATE,
                release=Scalars(Evaluation, check_scores),
                reveals=Evaluation.reveals,
                individual=True,
                required=False,
                consent=("test_metrics",),
            )
        shapes = {"probs": (len(rows), facts.num_classes)}
        for name, (kind, split) in self.follow_up_steps.items():
            sizes = {"num_classes": facts.num_classes, "num_subclasses": split.subclasses}
            declared = ARRAY_RELEASES[kind](**sizes)
            yield step(
                name,
                compute=partial(follow_up, kind, split),
                release=Outputs(declared, rows, describe_query(kind, split, len(rows))),
                reveals=declared.reveals,
                inputs={"soft_labels": Input(name, index, shapes, dtype="float16")},
                individual=True,
                consent=("embeddings",),
            )


@dataclass(frozen=True)
class IndependentTeachers:
    """The server's side of one round of those steps. It implements ``TeacherSource``."""

    requests: TeacherRequests
    federation: Federation
    index: int = 0

    def train(self) -> Collection[str]:
        """Have the present clients train their teachers, and return those that did."""
        return self.federation.sum(TRAIN, self.index, self.federation.present()).clients

    def predict(self) -> TeacherReplies:
        """Collect the probabilities, and then what only weights or baselines need."""
        federation = self.federation
        clients = federation.sum(PREDICT, self.index, self.train()).clients
        if self.requests.num_bias_inputs:
            clients = tuple(federation.gather(BIAS, self.index, clients))
        # The test set comes after them, as it may exhaust a query limit.
        if self.requests.predicts_test and federation.facts.num_test:
            federation.sum(PREDICT_TEST, self.index, clients)
        scores = federation.gather(EVALUATE, self.index, clients) if self.requests.evaluates else {}
        return TeacherReplies(clients, scores)

    def follow_up(self, queries: Sequence[FollowUpQuery], clients: Collection[str]) -> None:
        """Send each query's soft labels, and collect the subclasses or embeddings for them."""
        federation = self.federation
        unused = self.requests.follow_up_steps
        for query in {query.name: query for query in queries}.values():
            matches = (n for n, asked in unused.items() if asked == (query.kind, query.split))
            name = next(matches, query.name)  # The schedule refuses what no method has declared.
            unused.pop(name, None)
            # Clients accept one set of soft labels, but a resumed run may have further teachers.
            labels = federation.once(f"{name} {self.index}", {"probs": query.membership}.copy)
            federation.send(name, self.index, labels)
            federation.gather(name, self.index, clients, save_as=query.name)


class OneShot(Algorithm):
    """The algorithm of ``rounds.protocol = "one-shot"``, and of runs that cannot have rounds.

    Example:
        >>> OneShot(teachers=TeacherRequests()).checked_schedule(Facts(3, 50)).num_queries
        50
    """

    has_student = True
    is_custom = False
    depends_on_method = False

    name: str = "one-shot"
    teachers: TeacherRequests | None = Field(
        None, description="What teachers send. Without any, the generator's classifier stands in."
    )

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Ask any teachers about all queries."""
        if self.teachers:
            yield from self.teachers.steps(facts, 0, range(facts.num_queries))

    def opening(
        self,
        members: Mapping[str, Member],
        aggregation: AggregationConfig,
        *,
        has_generator: bool,
    ) -> Opening:
        """Ask the teachers, if there are any.

        Args:
            members: The clients.
            aggregation: How independent teachers are combined.
            has_generator: Whether the clients' statistics give a classifier.
        """
        return Opening(asks_teachers=self.teachers is not None, runs=False)

    def run(self, federation: Federation) -> None:
        """Distill one student per method."""
        federation.students.distill(self.independent_teachers(federation))
        federation.report(RoundMetrics(1, 1))

    def independent_teachers(self, federation: Federation) -> IndependentTeachers | None:
        """Return the teachers of the first round, if there are any."""
        return IndependentTeachers(self.teachers, federation) if self.teachers else None
