"""The interface of the optimal transport solvers."""

from abc import ABC, abstractmethod
from typing import Self

import torch
from torch import Tensor


class Transport(ABC):
    """An optimal transport loss between student probabilities and fixed teacher probabilities."""

    @property
    def needs_cpu(self) -> bool:
        """Whether inputs belong on the CPU, where one copy replaces hundreds of GPU kernels."""
        return True

    def to(self, device: torch.device) -> Self:
        """Return a solver whose constants are on ``device``, unless it needs the CPU."""
        return self

    def prepare(self, targets: Tensor) -> Tensor:
        """Convert teacher probabilities to the solver's input format, once before training.

        Args:
            targets: Teacher probabilities, shape (num_samples, num_teachers, num_classes).

        Returns:
            A tensor of shape (num_samples, num_teachers, width), where the width depends on the
            solver.
        """
        return targets

    @abstractmethod
    def sample_costs(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return Σ_k w_k OT(student, target_k) for each sample, differentiable in ``student``.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, width).
            weights: Float32 teacher weights w, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).
        """

    def total_cost(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the sum of :meth:`sample_costs` over the batch.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, width).
            weights: Float32 teacher weights, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).

        Returns:
            A scalar, differentiable in ``student``.
        """
        return self.sample_costs(student, prepared, weights, indices).sum()
