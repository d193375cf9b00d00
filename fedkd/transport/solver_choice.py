"""Choose the solver for a ground cost, by detecting the costs that have a closed form.

``fedkd check`` names the solver, so this module does not import PyTorch.
"""

from typing import Literal

import numpy as np

from fedkd._utils.arrays import Float64Array

Solver = Literal["auto", "sinkhorn", "pot"]
CLOSED_FORM_TOLERANCE = 1e-6  # for detecting costs with a closed form, relative to the largest cost
# The solvers' names, as `fedkd check` and the results show them.
CLOSED_FORM = "fedkd’s closed form"
SINKHORN = "fedkd’s Sinkhorn"
NETWORK_SIMPLEX = "POT’s network simplex"


def choose_solver(ground_cost: Float64Array, solver: Solver = "auto") -> str:
    """Return the name of the solver for a cost, shape (num_classes, num_classes)."""
    if solver == "pot":
        return NETWORK_SIMPLEX
    is_closed = solver == "auto" and l1_embedding(ground_cost.T) is not None
    return CLOSED_FORM if is_closed else SINKHORN


def l1_embedding(cost: Float64Array) -> Float64Array | None:
    """Return a matrix M with OT(a, b) = ‖aM − bM‖₁ under ``cost``, or None if none is known.

    Closed forms are detected for up to two classes, uniform costs (total variation) and distances
    on a line (the area between the CDFs; Peyré and Cuturi, 2019, section 2.6).

    Args:
        cost: Ground cost, shape (num_classes, num_classes).

    Returns:
        The float64 matrix M, shape (num_classes, width), or None. For a uniform cost, a scalar
        stands for that multiple of the identity.
    """
    num_classes = len(cost)
    max_cost = float(cost.max())
    if num_classes == 1:
        return np.zeros((1, 1))
    if num_classes == 2 and abs(cost[0, 1] - cost[1, 0]) <= CLOSED_FORM_TOLERANCE * max_cost:
        return np.array([[cost[0, 1]], [0.0]])
    eye = np.eye(num_classes)
    if (np.abs(cost - max_cost * (1 - eye)) <= CLOSED_FORM_TOLERANCE * max_cost).all():
        return np.array(max_cost / 2)
    positions = line_positions(cost)
    return None if positions is None else _line_embedding(positions)


def line_positions(cost: Float64Array) -> Float64Array | None:
    """Return points on a line, shape (num_classes,), whose distances are ``cost``, if any are."""
    end_of_line = int(cost.max(axis=1).argmax())
    positions: Float64Array = cost[end_of_line]
    error = float(np.abs(np.abs(positions[:, None] - positions) - cost).max())
    return positions if error <= CLOSED_FORM_TOLERANCE * float(cost.max()) else None


def _line_embedding(positions: Float64Array) -> Float64Array:
    """Return the matrix M such that the 1-D Wasserstein distance is the L1 norm of (p − q) M."""
    order = np.argsort(positions, kind="stable")
    gaps = np.diff(positions[order])
    below = np.arange(len(positions))[:, None] <= np.arange(len(positions) - 1)[None]
    matrix = np.empty((len(positions), len(positions) - 1))
    matrix[order] = below * gaps
    return matrix
