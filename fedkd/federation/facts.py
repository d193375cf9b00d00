"""The public :class:`Facts` of a job, from which every party derives the same schedule."""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, Self

from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows, to_data_schema
from fedkd.losses.subclass.assignment import SubclassConfig
from fedkd.methods.subclass_query import FollowUpKind
from fedkd.models.spec import ModelSpec


@dataclass(frozen=True)
class Sampling:
    """The settings for drawing a transfer set from a generator.

    Attributes:
        num_samples: Size of the transfer set.
        statistic: Name of the statistic that the server fits the generator to, or "" if the
            generator follows from the schema alone.
        encoder: The frozen model behind embedding statistics, if it is not the teacher's.
    """

    num_samples: int
    statistic: str = ""
    encoder: ModelSpec | None = None


FollowUp = tuple[FollowUpKind, SubclassConfig]


@dataclass(frozen=True)
class TeacherRequests:
    """What a job's methods and baselines need of the clients' teachers, besides probabilities.

    Attributes:
        num_bias_inputs: The number of random inputs behind each teacher's bias vector, or 0.
        follow_ups: The kind and settings of each method's request for subclasses or embeddings.
        predicts_test: Whether teachers predict the test set, which only simulated clients have.
        evaluates: Whether they report their scores on their own test data.
        bias_estimator: Whether the bias vector averages probabilities or argmax predictions.
        weights_by_size: Whether the method weights each teacher by its number of samples.
        masks_bias: Whether clients weigh their masked predictions by their own bias vectors.
        must_be_independent: Whether a setting only applies to teachers that have learned from their
            own data alone, so that an algorithm must not skip them.
    """

    num_bias_inputs: int = 0
    follow_ups: tuple[FollowUp, ...] = ()
    predicts_test: bool = False
    evaluates: bool = False
    bias_estimator: Literal["mean", "argmax"] = "mean"
    weights_by_size: bool = True
    must_be_independent: bool = False
    masks_bias: bool = False

    @property
    def follow_up_steps(self) -> dict[str, FollowUp]:
        """The follow-ups, by the name of their step and of its input."""
        return {f"{asked[0]}_{number}": asked for number, asked in enumerate(self.follow_ups, 1)}


@dataclass(frozen=True)
class Facts:
    """The public facts about a job, such as its numbers of classes and queries.

    An algorithm's schedule may depend only on these facts and on its own settings. Both are known
    before the job runs, so the server and each client derive the same schedule.

    Attributes:
        num_classes: The number of classes.
        num_queries: The number of public or synthetic samples that clients can be asked about.
        schema_json: The :attr:`schema` as text, or "".
        num_augmented: How many of the queries, at their end, are augmented copies of the others.
        num_test: The size of the test set that the clients have. Deployed ones have none.
        num_clients: The number of clients in the job, present or not.
        teachers: What ``teacher_steps`` asks for, or None if the clients train no teachers.
        num_folds: The number of folds, if cross-validation has replaced the run's own validation.
        has_test_set: Whether a test set evaluates the students. If not, the last original queries
            do, so no model may train on them.
        queries_are_words: Whether records vote on the words of a vocabulary, and not on queries.
        secure_aggregation: Whether releases are masked, so that the server only sees their sum.
        skips_validation: Whether the job allows rounds, but not the release of held-out losses.
        skips_cluster_sums: Whether a job with topic models lets no client release those.
        has_linear_votes: Whether private votes are cast on a frozen text encoder's embeddings.
        signal_to_noise: The mean class size, divided by the DP noise in one sum over all clients
            with the whole budget, but at most a tenth of all samples. It follows from their
            declared sizes. It is None until these are known, and 0 unless the algorithm shares the
            statistics' budget.
    """

    num_classes: int
    num_queries: int
    schema_json: str = ""
    num_augmented: int = 0
    num_test: int = 0
    num_clients: int = 1
    teachers: TeacherRequests | None = TeacherRequests()  # It is frozen.
    num_folds: int | None = None
    has_test_set: bool = True
    queries_are_words: bool = False
    secure_aggregation: bool = False
    skips_validation: bool = False
    skips_cluster_sums: bool = False
    has_linear_votes: bool = False
    signal_to_noise: float | None = 0.0

    @property
    def validates_blend(self) -> bool:
        """Whether clients may validate one more student after the rounds."""
        return not (self.skips_validation or self.num_folds)

    @classmethod
    def of(cls, class_names: Sequence[str], inputs: object, num_queries: int) -> Self:
        """Describe a job with ``class_names``, and ``num_queries`` queries like ``inputs``."""
        if not isinstance(inputs, TableRows):
            return cls(len(class_names), num_queries)
        return cls(
            len(class_names), num_queries, json.dumps(to_data_schema(inputs.schema).to_dict())
        )

    @cached_property
    def schema(self) -> DataSchema | None:
        """The columns of a table, with their ranges and categories, or None for other inputs."""
        return DataSchema.from_dict(json.loads(self.schema_json)) if self.schema_json else None
