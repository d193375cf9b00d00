"""Sinkhorn solver: input validation, edge cases and memory use of the backward pass."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import Tensor

from fedkd.transport.kernel import gibbs_kernel
from fedkd.transport.sinkhorn import solve
from fedkd.transport.solver import EntropicTransport
from tests.errors import raises
from tests.oracles import sinkhorn, transport_cost

COST = torch.tensor([[0.0, 1.0, 3.0], [1.0, 0.0, 1.5], [3.0, 1.5, 0.0]]) / 3
EPSILONS = [0.5, 0.05, 0.015, 0.002]  # float32 kernel, float32, float64, log domain


def random_probs(seed: int, count: int, num_classes: int = 3) -> Tensor:
    probs = np.random.default_rng(seed).dirichlet(np.ones(num_classes), count)
    return torch.as_tensor(probs, dtype=torch.float32)


@pytest.mark.slow
@pytest.mark.parametrize("epsilon", EPSILONS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sinkhorn_solution_is_finite_with_zero_probability_classes(
    epsilon: float, dtype: torch.dtype
) -> None:
    a = torch.tensor([[1, 0, 0], [0, 1, 0], [0.5, 0.5, 0], [0, 0, 1]], dtype=dtype)
    b = torch.tensor([[0, 0, 1], [0, 1, 0], [0, 0.5, 0.5], [1, 0, 0]], dtype=dtype)
    gibbs = gibbs_kernel(COST, epsilon)
    result = solve(a, b, gibbs, iterations=1000)
    cost = transport_cost(a, b, result, gibbs)
    for part in (result.value, cost, result.f, result.g, result.marginal_error):
        assert part.dtype == dtype
        assert bool(torch.isfinite(part).all())
    # The plan between point masses is unique, so it does not depend on ε.
    point_masses = torch.tensor([0, 1, 3])
    exact = torch.tensor([1.0, 0.0, 1.0], dtype=dtype)
    torch.testing.assert_close(result.value[point_masses], exact, atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(cost[point_masses], exact, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("epsilon", EPSILONS)
def test_sinkhorn_gradient_is_finite_for_saturated_softmax(epsilon: float) -> None:
    logits = torch.tensor([[200.0, 0.0, -200.0], [0.0, 0.0, 0.0]], requires_grad=True)
    b = torch.tensor([[0.0, 0.0, 1.0], [1.0, 0.0, 0.0]])
    value = sinkhorn(torch.softmax(logits, dim=1), b, gibbs_kernel(COST, epsilon))
    value.sum().backward()
    assert logits.grad is not None
    assert bool(torch.isfinite(logits.grad).all())
    assert bool(torch.isfinite(value).all())


@pytest.mark.parametrize("epsilon", EPSILONS)
def test_sinkhorn_on_empty_batch_gives_empty_output_and_gradient(epsilon: float) -> None:
    a = torch.empty(0, 3, requires_grad=True)
    value = sinkhorn(a, torch.empty(0, 3), gibbs_kernel(COST, epsilon))
    value.sum().backward()
    assert value.shape == (0,)
    assert a.grad is not None
    assert a.grad.shape == (0, 3)
    empty = solve(a.detach(), torch.empty(0, 3), gibbs_kernel(COST, epsilon))
    assert (empty.f.shape, empty.marginal_error.shape) == ((0, 3), (0,))


def test_single_class_has_zero_transport_cost() -> None:
    result = solve(torch.ones(4, 1), torch.ones(4, 1), gibbs_kernel(torch.zeros(1, 1), 0.05))
    assert result.value.tolist() == [0.0] * 4
    assert result.f.tolist() == [[0.0]] * 4
    assert result.marginal_error.tolist() == [0.0] * 4


def test_sinkhorn_unconverged_pairs_are_counted() -> None:
    a, b = random_probs(1, 300), random_probs(2, 300)
    gibbs = gibbs_kernel(COST, 0.05)
    result = solve(a, b, gibbs, iterations=10, tolerance=1e-4)
    unconverged = int((result.marginal_error > 1e-4).sum())
    assert 0 < unconverged < 300
    assert int(result.iterations.max()) == 10
    transport = EntropicTransport(gibbs, iterations=10, tolerance=1e-4)
    transport.total_cost(a, transport.prepare(b)[:, None], torch.ones(300, 1), torch.arange(300))
    assert (transport.stats.solved, transport.stats.unconverged) == (300, unconverged)


def test_sinkhorn_transport_plan_matches_marginals_within_tolerance() -> None:
    a, b = random_probs(3, 64).double(), random_probs(4, 64).double()
    gibbs = gibbs_kernel(COST, 0.05)
    result = solve(a, b, gibbs, iterations=5000, tolerance=1e-6)
    plan = a[:, :, None] * b[:, None, :]
    plan *= ((result.f[:, :, None] + result.g[:, None, :] - gibbs.cost) / 0.05).exp()
    assert float((plan.sum(dim=2) - a).abs().sum(dim=1).max()) <= 1e-12
    assert float((plan.sum(dim=1) - b).abs().sum(dim=1).max()) <= 1e-6


def test_kernel_and_log_domain_solvers_agree() -> None:
    # Renormalize in float64, since float32 rounding would put a floor on the marginal error.
    a, b = (
        x.double() / x.double().sum(dim=1, keepdim=True)
        for x in (random_probs(9, 50), random_probs(10, 50))
    )
    gibbs = gibbs_kernel(COST, 0.05)
    kernel = solve(a, b, gibbs, iterations=5000, tolerance=1e-10)
    logs = solve(a, b, replace(gibbs, kernel64=None), iterations=5000, tolerance=1e-10)
    assert float(logs.marginal_error.max()) <= 1e-10
    torch.testing.assert_close(logs.value, kernel.value, atol=1e-9, rtol=1e-9)
    torch.testing.assert_close(logs.f, kernel.f, atol=1e-8, rtol=1e-8)


def test_sinkhorn_recovers_from_gibbs_kernel_underflow() -> None:
    a, b = random_probs(11, 40), torch.eye(3)[torch.arange(40) % 3]
    steep = gibbs_kernel(COST, 0.002)
    underflown = replace(steep, kernel32=torch.exp(-steep.cost / 0.002).float())
    result, expected = solve(a, b, underflown), solve(a, b, steep)
    assert bool(torch.isfinite(result.f).all())
    torch.testing.assert_close(result.value, expected.value)


def test_sinkhorn_solution_is_independent_of_batch_composition() -> None:
    a, b = random_probs(5, 5000), random_probs(6, 5000)
    gibbs = gibbs_kernel(COST, 0.05)
    combined = solve(a, b, gibbs)
    for i in (0, 17, 4095, 4096, 4999):
        single = solve(a[i : i + 1], b[i : i + 1], gibbs)
        assert int(single.iterations) == int(combined.iterations[i])
        torch.testing.assert_close(single.f[0], combined.f[i], atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("iterations", [20, 400])
def test_sinkhorn_saves_only_the_dual_potentials_for_backward(iterations: int) -> None:
    saved_sizes: list[int] = []

    def pack(tensor: Tensor) -> Tensor:
        saved_sizes.append(tensor.numel())
        return tensor

    a = random_probs(7, 64).requires_grad_()
    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        sinkhorn(
            a, random_probs(8, 64), gibbs_kernel(COST, 0.02), iterations=iterations, tolerance=1e-9
        )
    assert sum(saved_sizes) <= 2 * a.numel()


@pytest.mark.parametrize(
    ("cost", "epsilon", "key"),
    [
        (COST, 0.0, "epsilon"),
        (COST, -1.0, "epsilon"),
        (COST, float("nan"), "epsilon"),
        (COST, float("inf"), "epsilon"),
        (COST[:2], 0.05, "cost.shape"),
        (COST[0], 0.05, "cost.shape"),
        (COST * float("nan"), 0.05, "cost"),
        (-COST, 0.05, "cost"),
    ],
)
def test_gibbs_kernel_rejects_invalid_cost_or_epsilon(
    cost: Tensor, epsilon: float, key: str
) -> None:
    with raises(ValueError, key=key):
        gibbs_kernel(cost, epsilon)
