"""The stabilized compiled Sinkhorn solver for small ε."""

import numpy as np
import pytest
import torch

from fedkd.transport._kernels.stabilized import solve_stabilized
from tests.transport.log_domain import softmin, solve_log_domain

NUM_CLASSES = 12


def make_cost(kind: str) -> torch.Tensor:
    points = np.random.default_rng(0).normal(size=(NUM_CLASSES, 3))
    cost = np.linalg.norm(points[:, None] - points[None], axis=2)
    if kind == "one label far away":
        cost[0, 1:] = cost[1:, 0] = 300.0
    return torch.as_tensor(cost / cost.mean())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["points", "one label far away"])
def test_stabilized_sinkhorn_matches_log_domain_sinkhorn(kind):
    rng, cost = np.random.default_rng(1), make_cost(kind)
    a, b = (torch.as_tensor(rng.dirichlet(np.ones(NUM_CLASSES), 9)) for _ in range(2))
    a[0], b[1] = torch.eye(NUM_CLASSES, dtype=torch.float64)[[3, 0]]  # point masses
    settings = {"iterations": 30_000, "tolerance": 1e-10}
    actual = solve_stabilized(a, b, cost, 0.05, **settings)
    expected = solve_log_domain(a, b, cost, 0.05, **settings)
    values = [(a * f).sum(dim=1) + (b * g).sum(dim=1) for f, g, *_ in (actual, expected)]
    assert float(actual[3].max()) <= 1e-10
    torch.testing.assert_close(*values, atol=1e-9, rtol=1e-9)
    centered = [f - (a * f).sum(dim=1, keepdim=True) for f, *_ in (actual, expected)]
    torch.testing.assert_close(*centered, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("epsilon", [1e-3, 1e-5])
def test_sinkhorn_potentials_are_finite_and_consistent_for_tiny_regularization(epsilon):
    rng, cost = np.random.default_rng(2), make_cost("points")
    a, b = (torch.as_tensor(rng.dirichlet(np.full(NUM_CLASSES, 0.3), 20)) for _ in range(2))
    f, g, steps, error = solve_stabilized(a, b, cost, epsilon, iterations=50, tolerance=1e-3)
    assert bool(torch.isfinite(f).all() and torch.isfinite(g).all())
    assert bool((error <= 2).all() and (steps >= 1).all())
    fitted = softmin(a.log() + f / epsilon, cost.T, epsilon)
    torch.testing.assert_close(g, fitted)
