"""Wasserstein barycenters of teacher predictions, cached on disk."""

from __future__ import annotations

import hashlib

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.files import write_arrays
from fedkd.aggregation.chunks import iter_chunks
from fedkd.aggregation.weights import WeightingScheme
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.transport.barycenter import barycenter

CACHE_DIR = ".barycenters"
CACHE_VERSION = 4  # increment when the solver changes, to invalidate cached results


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
    solutions = [
        barycenter(
            torch.from_numpy(np.ascontiguousarray(probs.transpose(1, 0, 2))),
            torch.from_numpy(np.ascontiguousarray(weights.T)),
            cost,
            epsilon,
        )
        for probs, weights in iter_chunks(predictions, weighting)
    ]
    result = torch.cat([probs for probs, _ in solutions]).float()
    unconverged = sum(count for _, count in solutions)
    write_arrays(path, {"probs": result.numpy(), "unconverged": np.array(unconverged)})
    return result, unconverged


def _hash(predictions: TeacherPredictions, cost: Tensor, epsilon: float, weighting: str) -> str:
    hasher = hashlib.sha256(
        f"{CACHE_VERSION} {weighting} {epsilon!r} {predictions.content_hash()}".encode()
    )
    arrays = (
        predictions.client_sizes,
        predictions.bias,
        predictions.mask,
        predictions.prior_factors,
        predictions.trust_weights,
    )
    for part in (*arrays, cost.numpy()):
        hasher.update(b"none" if part is None else np.ascontiguousarray(part).tobytes())
    return hasher.hexdigest()[:24]
