"""Aggregation of stored predictions with a scenario's settings."""

from __future__ import annotations

from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import EnsembleT
from fedkd.aggregation.priors import fit_ensemble
from fedkd.aggregation.robust import AgreementScores


def apply_aggregation_config(
    predictions: EnsembleT,
    aggregation: AggregationConfig,
    agreement_scores: AgreementScores | None = None,
) -> EnsembleT:
    """Return a view of the predictions with the ``[aggregation]`` settings applied."""
    return fit_ensemble(predictions, **aggregation.model_dump(), agreement_scores=agreement_scores)
