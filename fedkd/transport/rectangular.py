"""Optimal transport from the student's classes to the coarser classes of its teachers."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.transport.base import Transport


class RectangularTransport(Transport):
    """Transport to teachers whose classes lie at the centers of groups of student classes.

    The centers are appended to the support, where the student has no mass, so every square solver
    applies, including the closed form on a line. ``build`` creates that solver from its cost, and
    ``groups`` holds one label set per teacher; see :mod:`fedkd.aggregation.label_sets`.
    """

    def __init__(
        self, cost: Float64Array, groups: Int64Array, build: Callable[[Float64Array], Transport]
    ) -> None:
        eye = np.eye(len(cost), dtype=bool)
        members = eye | (groups[:, :, None] == groups[:, None]) & (groups[:, None] >= 0)
        support = {row: i for i, row in enumerate(map(tuple, eye))}
        columns = [[support.setdefault(tuple(row), len(support)) for row in m] for m in members]
        means = np.array(list(support)) / np.sum(list(support), axis=1, keepdims=True)
        # The distances between centroids follow from the pairwise distances alone.
        squares = means @ cost**2 @ means.T
        squares -= (squares.diagonal() + squares.diagonal()[:, None]) / 2
        self.square = build(np.sqrt(squares.clip(min=0)))
        self._columns, self._width = torch.tensor(columns), len(support)

    def prepare(self, targets: Tensor) -> Tensor:
        """Move each group's mass in (num_samples, num_teachers, num_classes) to its center."""
        columns = self._columns.to(targets.device).expand_as(targets)
        moved = targets.new_zeros(*targets.shape[:2], self._width).scatter_add(2, columns, targets)
        return self.square.prepare(moved)

    def sample_costs(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return Σ_k w_k OT(student, p_k; C_k) for each sample."""
        padded = pad(student, (0, self._width - student.shape[1]))
        return self.square.sample_costs(padded, prepared, weights, indices)
