"""The outcome of a classification round, and the aggregation of predictions for each method."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd._utils.files import read_arrays
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.open_set import apply_class_scales, reported_priors
from fedkd.aggregation.robust import AgreementScores
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice
from fedkd.federation.protocol.predictions import TeacherPredictions
from fedkd.federation.run_directory import RunDirectory
from fedkd.methods.aggregation import apply_aggregation_config
from fedkd.methods.base import Method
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
    """

    folder: RunDirectory
    methods: tuple[Method, ...]
    replies: ClientReplies
    method_predictions: Mapping[str, TeacherPredictions]
    agreement_scores: AgreementScores
    students: Mapping[str, Float64Array]
    ensembles: Mapping[str, Float32Array]


def method_views(
    clients: TeacherPredictions,
    all_teachers: TeacherPredictions,
    methods: Sequence[Method],
    settings: AggregationConfig,
    *,
    agreement_scores: AgreementScores,
) -> dict[str, TeacherPredictions]:
    """Return the teacher predictions with each distillation method's aggregation settings.

    Args:
        clients: The clients' predictions. Methods with follow-up queries use these, because only
            clients receive those queries.
        all_teachers: The same, plus the server teacher, if any.
        methods: The distillation methods.
        settings: The scenario's aggregation settings, which a method may override.
        agreement_scores: Agreement between the clients.
    """
    same = all_teachers is clients
    variants = {
        m.key: (same or bool(m.requirements.follow_ups), settings.for_method(m.aggregation))
        for m in methods
    }
    views = {
        (clients_only, config): apply_aggregation_config(clients, config, agreement_scores)
        if clients_only
        else apply_aggregation_config(all_teachers, config)
        for clients_only, config in dict.fromkeys(variants.values())
    }
    return {key: views[variant] for key, variant in variants.items()}


def with_statistics(
    predictions: TeacherPredictions, method: Method, folder: RunDirectory
) -> TeacherPredictions:
    """Attach the stored totals of the statistics that a method requires, if any."""
    totals = {
        name: {
            key: np.asarray(array, np.float64)
            for key, array in read_arrays(folder.statistic(name)).items()
            if key == "_stddev" or not key.startswith("_")
        }
        for name in method.requirements.statistics
    }
    return replace(predictions, statistics=totals) if totals else predictions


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
        views: Each method's aggregation of the transfer set, from :func:`method_views`.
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


def warn_about_untaught_classes(
    predictions: TeacherPredictions, class_names: Sequence[str], folder: RunDirectory
) -> None:
    """Warn about classes that no trusted client labels, if all sent their class frequencies."""
    present = reported_priors(predictions) > 1e-9
    if not present.any(axis=1).all():
        return
    if predictions.groups is not None:  # A coarse label is no example of a class that it covers.
        present &= np.array([(row[:, None] == row).sum(axis=1) == 1 for row in predictions.groups])
    clients = "participating client"
    trust = predictions.trust_weights
    if trust is not None and not trust.all():
        present = present[trust > 0]
        clients = "client that `aggregation.robust` keeps"
    names = [class_names[index] for index in np.flatnonzero(~present.any(axis=0)).tolist()]
    if names:
        text = f"No {clients} has samples with these labels: {format_truncated(names)}."
        folder.warn(Notice(text, code="untaught_classes", classes=names))


def with_true_subclasses(
    predictions: TeacherPredictions, folder: RunDirectory, rows: slice
) -> TeacherPredictions:
    """Attach the true fine-grained labels for oracle baselines. Only simulations have them."""
    arrays = read_arrays(folder.test_labels) if folder.test_labels.is_file() else {}
    if "fine" not in arrays:
        return predictions
    return replace(predictions, fine_labels=arrays["fine"][rows].astype(np.int64))
