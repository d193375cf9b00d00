"""Aggregation of stored predictions: a scenario's settings and the barycenter cache."""

from __future__ import annotations

import hashlib
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.files import write_arrays
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.functional import chunked_barycenters
from fedkd.aggregation.open_set import apply_class_scales
from fedkd.aggregation.priors import fit_ensemble
from fedkd.aggregation.robust import AgreementScores
from fedkd.aggregation.weights import WeightingScheme
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.aggregation import AggregationConfig

CACHE_DIR = ".barycenters"
CACHE_VERSION = 5  # increment when the solver changes, to invalidate cached results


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


def cached_barycenters(
    predictions: TeacherPredictions, weighting: WeightingScheme, cost: Tensor, epsilon: float
) -> tuple[Tensor, int]:
    """Compute the teachers' barycenter for each sample, or load it from the cache.

    Same as :func:`fedkd.transport.barycenter.barycenter`, except that the result is float32.
    """
    key = _hash(predictions, cost, epsilon, weighting)
    path = predictions.folder / CACHE_DIR / f"{key}.npz"
    if path.is_file():
        with np.load(path, allow_pickle=False) as arrays:
            return torch.from_numpy(arrays["probs"]), int(arrays["unconverged"])
    result, unconverged = chunked_barycenters(iter_chunks(predictions, weighting), cost, epsilon)
    result = result.float()
    write_arrays(path, {"probs": result.numpy(), "unconverged": np.array(unconverged)})
    return result, unconverged


def _hash(predictions: TeacherPredictions, cost: Tensor, epsilon: float, weighting: str) -> str:
    hasher = hashlib.sha256(
        f"{CACHE_VERSION} {weighting} {epsilon!r} {predictions.content_hash()}".encode()
    )
    arrays = (
        predictions.client_sizes,
        predictions.bias,
        predictions.groups,
        predictions.mask,
        predictions.prior_factors,
        predictions.trust_weights,
        predictions.instance_weights,
    )
    for part in (*arrays, cost.numpy()):
        hasher.update(b"none" if part is None else np.ascontiguousarray(part).tobytes())
    return hasher.hexdigest()[:24]
