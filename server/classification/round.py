"""The outcome of a classification round, and the aggregation of predictions for each method."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.aggregation.open_set import apply_class_scales
from fedkd.aggregation.robust import AgreementScores
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.base import Method
from fedkd.pipeline.rounds import RoundsResult
from fedkd.transport.ground_cost import LabelSpace

from .protocol import ClientReplies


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
