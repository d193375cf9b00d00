"""Wasserstein barycentres of the teachers, computed once for an intake and kept beside it."""

from __future__ import annotations

import hashlib

import numpy as np
import torch
from torch import Tensor

from fedkd.aggregation.blocks import read_blocks
from fedkd.aggregation.weights import Scheme
from fedkd.files import write_arrays
from fedkd.protocol.intake import Intake
from fedkd.transport.barycentre import barycentre

FOLDER = ".barycentres"
VERSION = 4  # of the solver: another one must not find the old answers


def barycentres(intake: Intake, scheme: Scheme, cost: Tensor, epsilon: float) -> tuple[Tensor, int]:
    """Return the teachers' barycentre on every row, from an earlier call's file if there is one.

    Args:
        intake: the teachers' answers; their digest is part of the file's name.
        scheme: how much each teacher counts.
        cost: ground cost between labels, (labels, labels) float64.
        epsilon: entropic regularisation, in the unit of the cost.

    Returns:
        The barycentres, (rows, labels) float32, and how many rows had not converged.
    """
    path = intake.folder / FOLDER / f"{_digest(intake, cost, epsilon, scheme)}.npz"
    if path.is_file():
        with np.load(path, allow_pickle=False) as arrays:
            return torch.from_numpy(arrays["probs"]), int(arrays["restless"])
    solutions = [
        barycentre(
            torch.from_numpy(np.ascontiguousarray(probs.transpose(1, 0, 2))),
            torch.from_numpy(np.ascontiguousarray(weights.T)),
            cost,
            epsilon,
        )
        for probs, weights in read_blocks(intake, scheme)
    ]
    result = torch.cat([probs for probs, _ in solutions]).float()
    unconverged = sum(count for _, count in solutions)
    write_arrays(path, {"probs": result.numpy(), "restless": np.array(unconverged)})
    return result, unconverged


def _digest(intake: Intake, cost: Tensor, epsilon: float, scheme: str) -> str:
    """Return a digest of all that the barycentres depend on."""
    digest = hashlib.sha256(f"{VERSION} {scheme} {epsilon!r} {intake.digest()}".encode())
    view = (intake.sizes, intake.bias, intake.present, intake.gains, intake.trust)
    for part in (*view, cost.numpy()):
        digest.update(b"none" if part is None else np.ascontiguousarray(part).tobytes())
    return digest.hexdigest()[:24]
