"""The function that turns the clients' replies into calibrated students."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Generic, Protocol, TypeVar

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.aggregation.ensemble import Ensemble, EnsembleT, smooth_probs
from fedkd.methods.base import Method, follow_up_queries
from fedkd.methods.subclass.query import FollowUpQuery
from fedkd.models import Classifier
from fedkd.pipeline.fitting import StudentSetup
from fedkd.pipeline.queries import Queries, QuerySource, StatisticsCollector, draw_queries
from fedkd.pipeline.rounds import (
    Distiller,
    Rounds,
    RoundsResult,
    RoundStudent,
    Teachers,
    check_shared_labels,
)
from fedkd.pipeline.settings import PipelineSettings
from fedkd.pipeline.student import (
    TrainedStudent,
    default_positive,
    start_from_prototypes,
    train_student,
)
from fedkd.pipeline.targets import Replies, aggregate, check_untaught_classes
from fedkd.transport.ground_cost import LabelSpace

StudentT = TypeVar("StudentT")
StudentT_co = TypeVar("StudentT_co", covariant=True)
EnsembleT_contra = TypeVar("EnsembleT_contra", bound=Ensemble, contravariant=True)


class Collector(StatisticsCollector, ABC, Generic[EnsembleT]):
    """Collects and validates the clients' replies. This is all in which entry points differ."""

    @abstractmethod
    def predict(self, queries: Queries) -> Replies[EnsembleT]:
        """Return the teachers' predictions for the queries."""

    @abstractmethod
    def follow_up(
        self, views: Mapping[str, EnsembleT], queries: Sequence[FollowUpQuery]
    ) -> Mapping[str, EnsembleT]:
        """Return ``views`` with the teachers' embeddings or pseudo-subclasses, if any are asked."""

    def answer_follow_ups(self, student: RoundStudent, queries: Sequence[FollowUpQuery]) -> None:
        """Store a student's embeddings or pseudo-subclasses, if the rounds lack teachers."""
        raise NotImplementedError


class Trainer(Protocol[EnsembleT_contra, StudentT_co]):
    """Decides where :func:`~fedkd.pipeline.student.train_student` runs, and keeps its results."""

    @property
    def setup(self) -> StudentSetup:
        """The model and data of the students."""

    def train(
        self,
        methods: Sequence[Method],
        views: Mapping[str, EnsembleT_contra],
        spaces: Mapping[str, LabelSpace],
        *,
        positive: int,
        start: Classifier | Path | None,
    ) -> Mapping[str, StudentT_co]:
        """Train one student per method.

        Args:
            methods: The distillation methods.
            views: Each one's ensemble, by its key.
            spaces: Each one's classes and ground cost.
            positive: Index of the positive class.
            start: The class prototypes, or the directory of the rounds' student, if any.
        """


@dataclass(frozen=True)
class LocalTrainer:
    """A :class:`Trainer` in this process. Its students start from scratch."""

    setup: StudentSetup

    def train(
        self,
        methods: Sequence[Method],
        views: Mapping[str, Ensemble],
        spaces: Mapping[str, LabelSpace],
        *,
        positive: int,
        start: Classifier | Path | None,
    ) -> dict[str, TrainedStudent]:
        """Train the students one after the other.

        Args:
            methods: The distillation methods.
            views: Each one's ensemble, by its key.
            spaces: Each one's classes and ground cost.
            positive: Index of the positive class.
            start: Must be None.
        """
        assert start is None, "only a scenario has rounds or class prototypes"
        setup = replace(self.setup, positive=positive)
        return {m.key: train_student(m, views[m.key], spaces[m.key], setup) for m in methods}


class RoundTrainer(Protocol):
    """Decides where :func:`~fedkd.pipeline.student.refit_student` runs, and saves its student."""

    def refit(  # noqa: PLR0917
        self,
        method: Method,
        space: LabelSpace,
        index: int,
        view: Ensemble,
        rows: Int64Array | None,
        start: RoundStudent | None,
    ) -> RoundStudent:
        """Train the student of one anchored round.

        Args:
            method: The main distillation method.
            space: Its classes and ground cost.
            index: The round, or 0 for student 0.
            view: The round's soft labels, or the ensemble that a first student learns from.
            rows: The queries of the round, shape (count,), or None for all.
            start: The student of the previous round, if any.
        """


@dataclass(frozen=True)
class Outcome(Generic[EnsembleT, StudentT]):
    """The result of :func:`run_pipeline`.

    Attributes:
        queries: The samples that were predicted, and any generator.
        replies: The predictions for them.
        views: The ensemble that each method distilled, by its key.
        students: What the trainer returned for each.
        rounds: The anchored rounds, if any. Students then learn their soft labels, not ``views``.
    """

    queries: Queries
    replies: Replies[EnsembleT]
    views: Mapping[str, EnsembleT]
    students: Mapping[str, StudentT]
    rounds: RoundsResult | None = None


def run_pipeline(
    source: QuerySource | Queries,
    settings: PipelineSettings,
    collector: Collector[EnsembleT],
    trainer: Trainer[EnsembleT, StudentT],
    federated: tuple[Rounds, RoundTrainer] | None = None,
) -> Outcome[EnsembleT, StudentT]:
    """Run statistics, generator, queries, predictions, targets, rounds, student and calibration.

    The server and ``fedkd.distill`` both call this function.

    Args:
        source: Where the queries come from. Statistics are released only once, so for consensus
            rounds, pass the result of :func:`~fedkd.pipeline.queries.draw_queries` to each.
        settings: The methods and their aggregation settings.
        collector: The connection to the clients.
        trainer: Where the students are trained.
        federated: The rounds that follow the first predictions, if any, and their trainer.

    Raises:
        FedkdError: If the collector gets too few valid replies, or a student cannot be trained.
    """
    queries = source if isinstance(source, Queries) else draw_queries(source, collector)
    replies = collector.predict(queries)
    methods = settings.methods
    spaces = settings.spaces
    setup = trainer.setup

    views: Mapping[str, EnsembleT] = aggregate(replies, queries, settings)
    trusting = [view for view in views.values() if view.trust_weights is not None]
    for view in (replies.predictions, *trusting):
        for notice in check_untaught_classes(view, spaces[methods[0].key].names):
            collector.warn(notice)
    main = methods[0]
    positive = settings.positive
    if positive is None:  # All students share it, so that their metrics are comparable.
        positive = default_positive(views[main.key], setup.samples)

    rounds = None
    soft_labels = settings.soft_labels
    kept = settings.kept_student
    if federated is not None:
        clients, round_trainer = federated
        refit = partial(round_trainer.refit, main, spaces[main.key])
        starts = _first_targets(views[main.key], queries, settings)
        rounds = clients.run(Distiller(starts, refit, queries.samples))
        soft_labels = rounds.soft_labels
        kept = rounds.history[rounds.best].student.folder if rounds.history else None
        for notice in check_shared_labels(methods, has_teachers=bool(rounds.history)):
            collector.warn(notice)

    targets = views
    if soft_labels is not None:
        targets = {key: view.with_soft_labels(soft_labels) for key, view in views.items()}
    follow_ups = [q for m in methods for q in follow_up_queries(m, targets[m.key], spaces[m.key])]
    if follow_ups and rounds is not None and not settings.has_teachers:
        collector.answer_follow_ups(refit(0, targets[main.key], None, None), follow_ups)
        follow_ups = []
    targets = collector.follow_up(targets, follow_ups)
    train = partial(trainer.train, views=targets, spaces=spaces, positive=positive)
    if kept is None:
        students = train(methods, start=start_from_prototypes(setup, queries))
    else:  # Any other method would get credit for what the main one has taught this student.
        students = {**train([main], start=kept), **train(methods[1:], start=None)}
    return Outcome(queries, replies, targets if soft_labels is None else views, students, rounds)


def _first_targets(
    view: Ensemble, queries: Queries, settings: PipelineSettings
) -> dict[Teachers, Ensemble]:
    """Return what student 0 learns from, followed by any independent teachers that it lacks."""
    if not settings.has_teachers:
        return {"none": view}
    # One client can falsify the statistics, which would bypass a robust rule.
    if queries.generator is None or view.robust != "none" or view.trust_weights is not None:
        return {"independent": view}
    probs = smooth_probs(queries.classify(queries.samples))
    return {"none": view.with_soft_labels(probs.astype(np.float32)), "independent": view}
