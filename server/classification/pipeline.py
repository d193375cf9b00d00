"""The function that turns the clients' replies into calibrated students."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd._utils.files import read_json, write_array
from fedkd.aggregation.ensemble import Ensemble, smooth_probs
from fedkd.aggregation.open_set import apply_class_scales
from fedkd.aggregation.robust import AgreementScores
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.base import Method, follow_up_queries
from fedkd.pipeline.queries import Queries
from fedkd.pipeline.rounds import (
    Distiller,
    RoundsResult,
    Selection,
    Teachers,
)
from fedkd.pipeline.settings import PipelineSettings
from fedkd.pipeline.student import (
    default_positive,
    start_from_prototypes,
)
from fedkd.pipeline.targets import add_server_teacher, aggregate, check_views, shrink_small_teachers
from fedkd.transport.ground_cost import LabelSpace

from .collector import RoundCollector
from .distill import StudentTrainer
from .parent import Parent
from .replies import ClientReplies


@dataclass(frozen=True)
class RoundOutcome:
    """Results of one classification round.

    Attributes:
        folder: Directory of the round.
        methods: The distillation methods, the main one first.
        replies: The clients' predictions and metrics.
        method_predictions: Transfer predictions with each method's aggregation settings applied.
        agreement_scores: Agreement of each teacher with the others.
        students: Test probabilities by method key, shape (num_samples, num_classes).
        ensembles: Test probabilities of each method's teacher ensemble, if available.
        rounds: The rounds that followed these replies, if any.
        has_teachers: Whether the replies are those of teachers, and not of the generator alone.
    """

    folder: RunDirectory
    methods: tuple[Method, ...]
    replies: ClientReplies
    method_predictions: Mapping[str, TeacherPredictions]
    agreement_scores: AgreementScores
    students: Mapping[str, Float64Array]
    ensembles: Mapping[str, Float32Array]
    rounds: RoundsResult | None = None
    has_teachers: bool = True


def run_pipeline(
    queries: Queries,
    settings: PipelineSettings,
    collector: RoundCollector,
    trainer: StudentTrainer,
    run_rounds: Callable[[Distiller], RoundsResult] | None,
    *,
    parent: Parent | None = None,
) -> RoundOutcome:
    """Run predictions, targets, rounds, students and calibration.

    Args:
        queries: The samples to predict, and any generator.
        settings: The methods and their aggregation settings.
        collector: The connection to the clients.
        trainer: Where the students are trained.
        run_rounds: Runs the rounds that follow the first predictions, if any.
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
        collector.folder.warn(notice)
    main = methods[0]
    positive = settings.positive
    if positive is None and parent is not None:  # The sites' thresholds must keep their meaning.
        positive = parent.student.rule.positive
    if positive is None:  # All students share it, so that their metrics are comparable.
        positive = default_positive(views[main.key], setup.samples)

    rounds = None
    soft_labels = settings.soft_labels
    kept = settings.kept_student
    if run_rounds is not None:
        refit = partial(trainer.refit, main, spaces[main.key])
        starts = _first_targets(views[main.key], queries, settings)
        if parent is not None:
            probs = smooth_probs(parent.predict(queries.samples)).astype(np.float32)
            starts.pop("none", None)
            starts = {"none": views[main.key].with_soft_labels(probs), **starts}
        distiller = Distiller(starts, refit, queries.samples, main, spaces[main.key])
        if (file := collector.folder.selection).is_file():
            distiller = replace(distiller, selection=Selection(**read_json(file)))
        rounds = run_rounds(distiller)
        soft_labels = rounds.soft_labels
        kept = rounds.history[rounds.best].student.folder if rounds.history else None

    if soft_labels is None:
        targets = shrink_small_teachers(views, replies, queries, settings)
    else:
        targets = {key: view.with_soft_labels(soft_labels) for key, view in views.items()}
    inherited = None
    if parent is not None and kept is None:  # No validation has weighed it against the new data.
        targets = {m.key: parent.pool(queries, m, targets[m.key], spaces[m.key]) for m in methods}
        inherited = parent.warm_start(setup)
    follow_ups = [q for m in methods for q in follow_up_queries(m, targets[m.key], spaces[m.key])]
    if follow_ups and rounds is not None and not settings.has_teachers:
        collector.answer_follow_ups(refit(0, targets[main.key], None, None), follow_ups)
        follow_ups = []
    collector.follow_up(follow_ups)
    start = kept or inherited or start_from_prototypes(setup, queries)
    students = trainer.train(methods, targets, spaces, positive=positive, start=start)
    if rounds is not None:
        write_array(collector.folder.soft_labels, rounds.soft_labels)

    test = collector.received.test
    if test.clients and not setup.samples.held_out:
        test = add_server_teacher(collector.as_replies(test, "test"))
    assert replies.agreement is not None, "computed by the collector"
    return RoundOutcome(
        collector.folder,
        tuple(methods),
        collector.received,
        views,
        replies.agreement,
        students,
        method_ensembles(methods, test, views, spaces),
        rounds,
        settings.has_teachers,
    )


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


def apply_same_aggregation(
    predictions: TeacherPredictions, reference: TeacherPredictions
) -> TeacherPredictions | None:
    """Apply the teacher weights and prior corrections fitted on ``reference`` to new samples.

    Returns None if a teacher of ``reference`` is missing, since the ensemble would differ.
    """
    if not set(reference.clients) <= set(predictions.clients):
        return None
    order = [predictions.clients.index(client) for client in reference.clients]
    view = replace(
        predictions,
        clients=reference.clients,
        client_sizes=reference.client_sizes,
        bias=reference.bias,
        mask=None if predictions.mask is None else predictions.mask[order],
        odds=None if predictions.odds is None else predictions.odds[order],
        trust_weights=reference.trust_weights,
        robust=reference.robust,
        statistics=reference.statistics,
    )
    if reference.class_scales is not None:
        # With an off-domain transfer set, all weights of a test sample would reach the cap.
        view = apply_class_scales(view, reference.class_scales, bounded=False)
    return replace(view, prior_factors=reference.prior_factors)


def method_ensembles(
    methods: Sequence[Method],
    test: TeacherPredictions,
    views: Mapping[str, TeacherPredictions],
    spaces: Mapping[str, LabelSpace],
) -> dict[str, Float32Array]:
    """Return the teacher ensemble's test predictions for each distillation method.

    Args:
        methods: The distillation methods.
        test: The teachers' predictions on the test set.
        views: Each method's aggregation of the transfer set.
        spaces: Each method's classes and ground cost.

    Returns:
        Probabilities of shape (num_samples, num_classes), for the methods that define them.
    """
    ensembles = {}
    for method in methods:
        view = apply_same_aggregation(test, views[method.key])
        probs = None if view is None else method.ensemble(view, spaces[method.key])
        if probs is not None:
            ensembles[method.key] = probs
    return ensembles
