"""Wasserstein barycenters of the teachers, computed once for an intake and kept beside it."""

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
CACHE_VERSION = 4  # of the solver: another one must not find the old answers


def cached_barycenters(
    predictions: TeacherPredictions, weighting: WeightingScheme, cost: Tensor, epsilon: float
) -> tuple[Tensor, int]:
    """Return the teachers' barycenter on every row, from an earlier call's file if there is one.

    Args:
        predictions: the teachers' answers; their digest is part of the file's name.
        weighting: how much each teacher counts.
        cost: ground cost between labels, (labels, labels) float64.
        epsilon: entropic regularization, in the unit of the cost.

    Returns:
        The barycenters, (rows, labels) float32, and how many rows had not converged.
    """
    path = predictions.folder / CACHE_DIR / f"{_digest(predictions, cost, epsilon, weighting)}.npz"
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


def _digest(predictions: TeacherPredictions, cost: Tensor, epsilon: float, weighting: str) -> str:
    """Return a digest of all that the barycenters depend on."""
    digest = hashlib.sha256(
        f"{CACHE_VERSION} {weighting} {epsilon!r} {predictions.content_hash()}".encode()
    )
    view = (
        predictions.client_sizes,
        predictions.bias,
        predictions.mask,
        predictions.prior_factors,
        predictions.trust_weights,
    )
    for part in (*view, cost.numpy()):
        digest.update(b"none" if part is None else np.ascontiguousarray(part).tobytes())
    return digest.hexdigest()[:24]
