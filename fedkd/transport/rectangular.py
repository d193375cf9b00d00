"""Optimal transport from the student's classes to the coarser classes of its teachers."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from typing import Self

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.transport.base import Transport


class RectangularTransport(Transport):
    """Transport to teachers whose classes lie at the centers of groups of student classes.

    The centers are appended to the support, where the student has no mass, so every square solver
    applies, including the closed form on a line.

    Args:
        cost: Distances between the student's classes, shape (num_classes, num_classes).
        groups: One label set per teacher, shape (num_teachers, num_classes); see
            :mod:`fedkd.aggregation.label_sets`.
        build: Creates the square solver from the cost on the extended support.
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
        self._columns = torch.tensor(columns)
        self._width = len(support)

    @property
    def needs_cpu(self) -> bool:
        """Whether the square solver runs on the CPU."""
        return self.square.needs_cpu

    def to(self, device: torch.device) -> Self:
        """Return a copy whose square solver has its constants on ``device``."""
        moved = copy(self)
        moved.square = self.square.to(device)
        return moved

    def prepare(self, targets: Tensor) -> Tensor:
        """Move the mass of each group of classes to its center.

        Args:
            targets: Teacher probabilities, shape (num_samples, num_teachers, num_classes).

        Returns:
            The square solver's input, shape (num_samples, num_teachers, width).
        """
        columns = self._columns.to(targets.device).expand_as(targets)
        moved = targets.new_zeros(*targets.shape[:2], self._width).scatter_add(2, columns, targets)
        return self.square.prepare(moved)

    def sample_costs(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return Σ_k w_k OT(student, p_k; C_k) for each sample.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, width).
            weights: Float32 teacher weights, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).

        Returns:
            Costs of shape (batch_size,), differentiable in ``student``.
        """
        padded = pad(student, (0, self._width - student.shape[1]))
        return self.square.sample_costs(padded, prepared, weights, indices)
