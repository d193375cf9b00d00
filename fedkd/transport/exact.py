"""Unregularized optimal transport with POT (Flamary et al., JMLR 2021), in float64 on the CPU."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd.transport.base import Transport
from fedkd.transport.sinkhorn import weighted_costs

MAX_SIMPLEX_ITERATIONS = 10**8  # POT's default is too low for thousands of classes


@dataclass(frozen=True)
class ExactTransport(Transport):
    """Exact transport cost by the network simplex. Its subgradient is the dual potential."""

    cost: Tensor

    def sample_costs(
        self, student: Tensor, prepared: Tensor, weights: Tensor, indices: Tensor
    ) -> Tensor:
        """Return the weighted sum of exact transport costs from the student to each teacher.

        Args:
            student: Student probabilities, shape (batch_size, num_classes).
            prepared: Output of :meth:`prepare`, shape (num_samples, num_teachers, num_classes).
            weights: Float32 teacher weights, shape (num_samples, num_teachers).
            indices: Sample indices of the batch, int64, shape (batch_size,).

        Returns:
            Costs of shape (batch_size,), differentiable in ``student``.
        """
        import ot  # noqa: PLC0415 (slow to import)

        a = _normalized(student)
        b = _normalized(prepared[indices])
        cost = self.cost.cpu().numpy()
        f = np.empty(b.shape)
        value = np.empty(b.shape[:2])
        for i, k in np.ndindex(b.shape[0], b.shape[1]):
            _, log = ot.emd(a[i], b[i, k], cost, numItermax=MAX_SIMPLEX_ITERATIONS, log=True)
            f[i, k] = log["u"]
            value[i, k] = log["cost"]
        potentials, costs = (torch.from_numpy(x).to(student).flatten(0, 1) for x in (f, value))
        return weighted_costs(student, potentials, costs, weights[indices])


def exact_barycenter(probs: Tensor, weights: Tensor, cost: Tensor) -> Tensor:
    """Solve argmin_q Σ_k w_k OT(q, p_k) by one linear program per sample (Agueh and Carlier, 2011).

    Ties are broken arbitrarily.

    Args:
        probs: Distributions p (renormalized), shape (num_samples, num_teachers, num_classes).
        weights: Teacher weights w (renormalized), shape (num_samples, num_teachers).
        cost: Ground cost, shape (num_classes, num_classes).

    Returns:
        Float64 barycenters, shape (num_samples, num_classes).
    """
    import ot  # noqa: PLC0415 (slow to import)

    result = np.empty((len(probs), len(cost)))
    scaled = (cost / (float(cost.max()) or 1.0)).cpu().numpy()  # LP tolerances are absolute
    for i, (p, w) in enumerate(zip(_normalized(probs), _normalized(weights), strict=True)):
        result[i] = ot.lp.barycenter(p[w > 0].T, scaled, w[w > 0], solver="highs").clip(min=0)
    return torch.from_numpy(result / result.sum(axis=1, keepdims=True)).to(probs.device)


def _normalized(masses: Tensor) -> Float64Array:
    masses = masses.detach().cpu().double().contiguous()
    return (masses / masses.sum(dim=-1, keepdim=True)).numpy()
