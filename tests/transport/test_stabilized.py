"""The compiled solver for a small ε finds what the log domain finds."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from fedkd.transport._kernels.stabilized import solve_stabilized
from fedkd.transport.log_domain import softmin, solve_log_domain

LABELS = 12


def cost_of(kind: str) -> torch.Tensor:
    points = np.random.default_rng(0).normal(size=(LABELS, 3))
    cost = np.linalg.norm(points[:, None] - points[None], axis=2)
    if kind == "one label far away":
        cost[0, 1:] = cost[1:, 0] = 300.0
    return torch.as_tensor(cost / cost.mean())


@pytest.mark.parametrize("kind", ["points", "one label far away"])
def test_potentials_are_those_of_the_log_domain(kind):
    draw, cost = np.random.default_rng(1), cost_of(kind)
    a, b = (torch.as_tensor(draw.dirichlet(np.ones(LABELS), 9)) for _ in range(2))
    a[0], b[1] = torch.eye(LABELS, dtype=torch.float64)[[3, 0]]  # labels without mass
    settings = {"iterations": 30_000, "tolerance": 1e-10}
    ours = solve_stabilized(a, b, cost, 0.05, **settings)
    theirs = solve_log_domain(a, b, cost, 0.05, **settings)
    values = [(a * f).sum(dim=1) + (b * g).sum(dim=1) for f, g, *_ in (ours, theirs)]
    assert float(ours[3].max()) <= 1e-10
    torch.testing.assert_close(*values, atol=1e-9, rtol=1e-9)
    centred = [f - (a * f).sum(dim=1, keepdim=True) for f, *_ in (ours, theirs)]
    torch.testing.assert_close(*centred, atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("epsilon", [1e-3, 1e-5])
def test_the_returned_potentials_fit_each_other_however_small_epsilon_is(epsilon):
    draw, cost = np.random.default_rng(2), cost_of("points")
    a, b = (torch.as_tensor(draw.dirichlet(np.full(LABELS, 0.3), 20)) for _ in range(2))
    f, g, steps, error = solve_stabilized(a, b, cost, epsilon, iterations=50, tolerance=1e-3)
    assert bool(torch.isfinite(f).all() and torch.isfinite(g).all())
    assert bool((error <= 2).all() and (steps >= 1).all())
    fitted = softmin(a.log() + f / epsilon, cost.T, epsilon)
    torch.testing.assert_close(g, fitted)
