"""Aggregation of stored predictions with a scenario's settings."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.open_set import apply_class_scales
from fedkd.aggregation.priors import fit_ensemble
from fedkd.aggregation.robust import AgreementScores
from fedkd.federation.protocol.predictions import TeacherPredictions


def apply_aggregation_config(
    predictions: TeacherPredictions,
    aggregation: AggregationConfig,
    agreement_scores: AgreementScores | None = None,
) -> TeacherPredictions:
    """Return a view of the predictions with the ``[aggregation]`` settings applied."""
    return fit_ensemble(predictions, **aggregation.model_dump(), agreement_scores=agreement_scores)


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
    )
    if reference.class_scales is not None:
        # With an off-domain transfer set, all weights of a test sample would reach the cap.
        view = apply_class_scales(view, reference.class_scales, np.inf)
    return replace(view, prior_factors=reference.prior_factors)
