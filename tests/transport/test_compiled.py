"""The compiled Sinkhorn solver: determinism and agreement with the PyTorch solver."""

import numpy as np
import pytest
import torch
from torch import Tensor

from fedkd.transport import sinkhorn as module
from fedkd.transport.kernel import gibbs_kernel
from fedkd.transport.sinkhorn import solve
from tests.oracles import transport_cost
from tests.transport.kernel_domain import solve_kernel_domain


def solve_in_torch(a, b, gibbs, kernel, **settings):
    *sums, steps, error = solve_kernel_domain(a, b, kernel, **settings)
    f, g = (-gibbs.epsilon * part.log() for part in sums)
    return f, g, module.dual_value(a, b, f, g), steps, error


def problem(
    seed: int, count: int, num_classes: int, teachers: int = 1
) -> tuple[Tensor, Tensor, Tensor]:
    rng = np.random.default_rng(seed)
    points = rng.normal(size=(num_classes, 3))
    cost = np.linalg.norm(points[:, None] - points[None], axis=2)
    a = rng.dirichlet(np.full(num_classes, 0.3), count)
    b = rng.dirichlet(np.full(num_classes, 0.3), count * teachers) + 1e-6
    return (
        torch.as_tensor(a, dtype=torch.float32),
        torch.as_tensor(b / b.sum(axis=1, keepdims=True), dtype=torch.float32),
        torch.as_tensor(cost / cost.max()),
    )


@pytest.mark.parametrize("num_classes", [3, 8, 9, 17, 50])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sinkhorn_solutions_are_bitwise_independent_of_batch_composition(
    num_classes: int, dtype: torch.dtype
) -> None:
    a, b, cost = (x.to(dtype) for x in problem(num_classes, 100, num_classes))
    gibbs = gibbs_kernel(cost, 0.08)
    combined = solve(a, b, gibbs, iterations=1000, tolerance=1e-5)
    again = solve(a, b, gibbs, iterations=1000, tolerance=1e-5)
    order = torch.randperm(100, generator=torch.Generator().manual_seed(0))[:37]
    separate = solve(a[order], b[order], gibbs, iterations=1000, tolerance=1e-5)
    for name, part in vars(combined).items():
        assert torch.equal(part, getattr(again, name))
        assert torch.equal(part[order], getattr(separate, name))


@pytest.mark.slow
@pytest.mark.parametrize("num_classes", [3, 8, 20, 60])
@pytest.mark.parametrize("epsilon", [1.0, 0.1, 0.03])
def test_compiled_sinkhorn_agrees_with_torch(
    num_classes: int, epsilon: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, b, cost = (x.double() for x in problem(num_classes + 1, 40, num_classes))
    a, b = a / a.sum(dim=1, keepdim=True), b / b.sum(dim=1, keepdim=True)
    gibbs = gibbs_kernel(cost, epsilon)
    fast = solve(a, b, gibbs, iterations=50_000, tolerance=1e-10)
    monkeypatch.setattr("fedkd.transport._kernels.sinkhorn.solve_compiled", solve_in_torch)
    slow = solve(a, b, gibbs, iterations=50_000, tolerance=1e-10)
    assert float(fast.marginal_error.max()) <= 1e-10
    assert int(fast.iterations.sum()) <= int(slow.iterations.sum()) + 10 * len(a)
    torch.testing.assert_close(fast.value, slow.value, atol=1e-9, rtol=1e-9)
    fast_cost, slow_cost = (transport_cost(a, b, x, gibbs) for x in (fast, slow))
    torch.testing.assert_close(fast_cost, slow_cost, atol=1e-8, rtol=1e-8)


def test_sinkhorn_broadcasts_student_probabilities_over_teachers() -> None:
    a, b, cost = problem(5, 30, 7, teachers=4)
    gibbs = gibbs_kernel(cost, 0.1)
    shared = solve(a, b, gibbs, iterations=500, tolerance=1e-4)
    repeated = solve(a.repeat_interleave(4, dim=0), b, gibbs, iterations=500, tolerance=1e-4)
    assert torch.equal(shared.f, repeated.f)
    assert torch.equal(shared.g, repeated.g)


def test_sinkhorn_solver_respects_iteration_limit() -> None:
    a, b, cost = problem(7, 64, 6)
    for bound in (1, 2, 3, 10, 12):
        result = solve(a, b, gibbs_kernel(cost, 0.05), iterations=bound, tolerance=1e-7)
        assert int(result.iterations.max()) <= bound


@pytest.mark.parametrize("epsilon", [3.0, 0.3, 0.05, 0.01, 1e-3, 1e-5])
def test_binary_transport_is_solved_exactly(epsilon: float) -> None:
    a, b, _ = (x.double() for x in problem(8, 200, 2))
    a[:3], b[2:5], a[5] = torch.tensor([1.0, 0]), torch.tensor([0, 1.0]), b[5]
    a, b = a / a.sum(dim=1, keepdim=True), b / b.sum(dim=1, keepdim=True)
    cost = torch.tensor([[0.0, 2.0], [1.0, 0.0]]).double()
    gibbs = gibbs_kernel(cost, epsilon)
    result = solve(a, b, gibbs)
    plan_cost = transport_cost(a, b, result, gibbs)
    for part in (result.value, result.f, result.g, plan_cost):
        assert bool(torch.isfinite(part).all())
    # With two classes, the unregularized optimum has a closed form.
    optimum = (a[:, 0] - b[:, 0]).clamp(min=0) * 2 + (b[:, 0] - a[:, 0]).clamp(min=0)
    assert bool((plan_cost >= optimum - 1e-9).all())
    assert bool((result.value >= optimum - 1e-9).all())
    assert bool((result.value <= optimum + epsilon * np.log(2) + 1e-9).all())
