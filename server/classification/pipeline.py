"""The function that turns the clients' replies into calibrated students."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation.ensemble import Ensemble, smooth_probs
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.methods.base import follow_up_queries
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.rounds import (
    Distiller,
    Rounds,
    RoundsResult,
    Teachers,
)
from fedkd.pipeline.settings import PipelineSettings
from fedkd.pipeline.student import (
    default_positive,
    start_from_prototypes,
)
from fedkd.pipeline.targets import Replies, aggregate, check_views

from .collector import RoundCollector
from .distill import StudentTrainer
from .parent import Parent


@dataclass(frozen=True)
class Outcome:
    """The result of :func:`run_pipeline`.

    Attributes:
        replies: The predictions for the queries.
        views: The ensemble that each method distilled, by its key.
        students: Each method's test probabilities, shape (num_samples, num_classes).
        rounds: The rounds, if any. Students then learn their soft labels, not ``views``.
    """

    replies: Replies[TeacherPredictions]
    views: Mapping[str, TeacherPredictions]
    students: Mapping[str, Float64Array]
    rounds: RoundsResult | None = None


def run_pipeline(
    queries: Queries,
    settings: PipelineSettings,
    collector: RoundCollector,
    trainer: StudentTrainer,
    federated: Rounds | None,
    *,
    parent: Parent | None = None,
) -> Outcome:
    """Run predictions, targets, rounds, students and calibration.

    Args:
        queries: The samples to predict, and any generator.
        settings: The methods and their aggregation settings.
        collector: The connection to the clients.
        trainer: Where the students are trained.
        federated: The rounds that follow the first predictions, if any.
        parent: The earlier student to start from, if any.

    Raises:
        FedkdError: If the collector gets too few valid replies, or a student cannot be trained.
    """
    replies = collector.predict(queries)
    methods = settings.methods
    spaces = settings.spaces
    setup = trainer.setup

    views = aggregate(replies, queries, settings)
    for notice in check_views(replies, views.values(), spaces[methods[0].key].names):
        collector.warn(notice)
    main = methods[0]
    positive = settings.positive
    if positive is None and parent is not None:  # The sites' thresholds must keep their meaning.
        positive = parent.student.rule.positive
    if positive is None:  # All students share it, so that their metrics are comparable.
        positive = default_positive(views[main.key], setup.samples)

    rounds = None
    soft_labels = settings.soft_labels
    kept = settings.kept_student
    if federated is not None:
        refit = partial(trainer.refit, main, spaces[main.key])
        starts = _first_targets(views[main.key], queries, settings)
        if parent is not None:
            probs = smooth_probs(parent.predict(queries.samples)).astype(np.float32)
            starts.pop("none", None)
            starts = {"none": views[main.key].with_soft_labels(probs), **starts}
        rounds = federated.run(Distiller(starts, refit, queries.samples, main, spaces[main.key]))
        soft_labels = rounds.soft_labels
        kept = rounds.history[rounds.best].student.folder if rounds.history else None

    targets: Mapping[str, TeacherPredictions] = views
    if soft_labels is not None:
        targets = {key: view.with_soft_labels(soft_labels) for key, view in views.items()}
    inherited = None
    if parent is not None and kept is None:  # No validation has weighed it against the new data.
        targets = {m.key: parent.pool(queries, m, targets[m.key], spaces[m.key]) for m in methods}
        inherited = parent.warm_start(setup)
    follow_ups = [q for m in methods for q in follow_up_queries(m, targets[m.key], spaces[m.key])]
    if follow_ups and rounds is not None and not settings.has_teachers:
        collector.answer_follow_ups(refit(0, targets[main.key], None, None), follow_ups)
        follow_ups = []
    targets = collector.follow_up(targets, follow_ups)
    start = kept or inherited or start_from_prototypes(setup, queries)
    students = trainer.train(methods, targets, spaces, positive=positive, start=start)
    learned_from_teachers = soft_labels is None and parent is None
    return Outcome(replies, targets if learned_from_teachers else views, students, rounds)


def _first_targets(
    view: Ensemble, queries: Queries, settings: PipelineSettings
) -> dict[Teachers, Ensemble]:
    """Return the teachers of student 0, followed by any independent teachers that it lacks."""
    if not settings.has_teachers:
        return {"none": view}
    # One client can falsify the statistics, which would bypass a robust rule.
    if queries.generator is None or view.robust != "none" or view.trust_weights is not None:
        return {"independent": view}
    probs = smooth_probs(queries.classify(queries.samples))
    return {"none": view.with_soft_labels(probs.astype(np.float32)), "independent": view}
