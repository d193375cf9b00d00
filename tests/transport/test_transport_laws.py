"""Property-based tests of entropic optimal transport."""

from itertools import pairwise

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from fedkd.transport.kernel import gibbs_kernel
from fedkd.transport.sinkhorn import SinkhornOutput, solve
from tests.oracles import linear_program, sinkhorn, transport_cost
from tests.transport.problems import Problem, problems

property_settings = settings(max_examples=25, deadline=None, derandomize=True)
PRECISE = {"iterations": 20_000, "tolerance": 1e-11}


def solve_precisely(problem: Problem, epsilon: float = 0.1) -> SinkhornOutput:
    a, b, cost = problem
    return solve(a, b, gibbs_kernel(cost, epsilon), **PRECISE)  # type: ignore[arg-type]


def projected_gradient(problem: Problem, epsilon: float = 0.1) -> Tensor:
    """Return the gradient with respect to ``a``, projected onto the simplex's tangent space."""
    a, b, cost = problem
    leaf = a.clone().requires_grad_()
    (grad,) = torch.autograd.grad(
        sinkhorn(leaf, b, gibbs_kernel(cost, epsilon), **PRECISE).sum(),
        leaf,
    )
    return grad - grad.mean(dim=1, keepdim=True)


def reference(problem: Problem, epsilon: float, steps: int = 3000) -> tuple[Tensor, Tensor]:
    """Return the value and potential ``f`` of an unrolled float64 log-domain Sinkhorn solver."""
    a, b, cost = problem
    kernel, g = -cost / epsilon, torch.zeros_like(b)
    f = g
    for _ in range(steps):
        previous = g
        f = -epsilon * torch.logsumexp(kernel + (b.log() + g / epsilon)[:, None, :], dim=2)
        g = -epsilon * torch.logsumexp(kernel.T + (a.log() + f / epsilon)[:, None, :], dim=2)
        if (g - previous).abs().max() < 1e-14:
            break
    return (a * f).sum(dim=1) + (b * g).sum(dim=1), f - f.mean(dim=1, keepdim=True)


@pytest.mark.slow
@property_settings
@given(problems())
def test_sinkhorn_value_and_gradient_match_log_domain_reference(problem: Problem) -> None:
    value, f = reference(problem, 0.1)
    result = solve_precisely(problem)
    torch.testing.assert_close(result.value, value, atol=1e-8, rtol=1e-8)
    torch.testing.assert_close(result.f, f, atol=1e-7, rtol=1e-7)
    torch.testing.assert_close(projected_gradient(problem), f, atol=1e-7, rtol=1e-7)


@property_settings
@given(problems(), st.sampled_from([0.3, 0.1, 0.05, 0.026]))
@pytest.mark.slow
def test_sinkhorn_float32_is_close_to_float64(problem: Problem, epsilon: float) -> None:
    a, b, cost = problem
    exact = solve(a, b, gibbs_kernel(cost, epsilon), iterations=20_000, tolerance=1e-5)
    single = solve(
        a.float(), b.float(), gibbs_kernel(cost, epsilon), iterations=20_000, tolerance=1e-5
    )
    torch.testing.assert_close(single.value.double(), exact.value, atol=2e-5, rtol=1e-4)


@property_settings
@given(problems(labels=5))
def test_entropic_cost_converges_to_exact_cost_from_above(
    problem: Problem,
) -> None:
    a, b, cost = problem
    exact = linear_program(a.numpy(), b.numpy(), cost.numpy())
    gaps = []
    for epsilon in (0.5, 0.1, 0.02, 0.005):
        result = solve(a, b, gibbs_kernel(cost, epsilon), iterations=5000, tolerance=1e-7)
        gaps.append(result.value.numpy() - exact)
        entropy = np.log(len(cost))
        assert (gaps[-1] <= epsilon * entropy + 1e-6).all()
        assert (gaps[-1] >= -1e-6).all()
    for larger, smaller in pairwise(gaps):
        assert (smaller <= larger + 1e-6).all()


@property_settings
@given(problems(labels=5, zeros=False))
def test_sinkhorn_potential_is_near_exact_subgradient_for_small_epsilon(problem: Problem) -> None:
    a, b, cost = problem
    exact = linear_program(a.numpy(), b.numpy(), cost.numpy())
    result = solve(a, b, gibbs_kernel(cost, 0.005), iterations=20_000, tolerance=1e-7)
    # f is a subgradient of the exact cost at a, up to ε log K: LP(y) >= LP(a) + <f, y - a>.
    other = torch.roll(a, 1, dims=0)
    linear = exact + ((other - a) * result.f).sum(dim=1).numpy()
    moved = linear_program(other.numpy(), b.numpy(), cost.numpy())
    assert (moved >= linear - 0.005 * 2 * np.log(len(cost)) - 1e-6).all()


@property_settings
@given(problems(labels=5, zeros=False))
def test_sinkhorn_gradient_matches_finite_differences(problem: Problem) -> None:
    a, b, cost = problem
    gradient = projected_gradient(problem)
    step = 1e-6
    for label in range(a.shape[1] - 1):
        delta = torch.zeros_like(a)
        delta[:, label], delta[:, label + 1] = step, -step
        up, down = (
            solve_precisely((a + delta, b, cost)).value,
            solve_precisely((a - delta, b, cost)).value,
        )
        grad = gradient[:, label] - gradient[:, label + 1]
        torch.testing.assert_close((up - down) / (2 * step), grad, atol=1e-5, rtol=1e-4)


@settings(max_examples=10, deadline=None, derandomize=True)
@given(problems(labels=5, zeros=False))
@pytest.mark.slow
def test_sinkhorn_dual_gradient_matches_unrolled_autograd(problem: Problem) -> None:
    a, b, cost = problem
    leaf = a.clone().requires_grad_()
    value, _ = reference((leaf, b, cost), 0.1, steps=1000)
    (unrolled,) = torch.autograd.grad(value.sum(), leaf)
    unrolled -= unrolled.mean(dim=1, keepdim=True)
    torch.testing.assert_close(projected_gradient(problem), unrolled, atol=1e-6, rtol=1e-6)


@property_settings
@given(problems())
def test_sinkhorn_cost_is_symmetric_in_its_marginals(problem: Problem) -> None:
    a, b, cost = problem
    forward, backward = solve_precisely(problem), solve_precisely((b, a, cost))
    torch.testing.assert_close(forward.value, backward.value, atol=1e-8, rtol=1e-8)
    gibbs = gibbs_kernel(cost, 0.1)
    forward_cost, backward_cost = (
        transport_cost(a, b, forward, gibbs),
        transport_cost(b, a, backward, gibbs),
    )
    torch.testing.assert_close(forward_cost, backward_cost, atol=1e-8, rtol=1e-8)


@property_settings
@given(problems(), st.randoms(use_true_random=False))
def test_sinkhorn_potentials_permute_with_the_classes(problem: Problem, random: object) -> None:
    a, b, cost = problem
    order = list(range(len(cost)))
    random.shuffle(order)  # type: ignore[attr-defined]
    plain, moved = (
        solve_precisely(problem),
        solve_precisely((a[:, order], b[:, order], cost[order][:, order])),
    )
    torch.testing.assert_close(moved.value, plain.value, atol=1e-9, rtol=1e-9)
    torch.testing.assert_close(moved.f, plain.f[:, order], atol=1e-8, rtol=1e-8)


@property_settings
@given(problems(), st.floats(0.01, 100))
def test_scaling_cost_and_epsilon_scales_value_and_gradient(problem: Problem, scale: float) -> None:
    a, b, cost = problem
    plain, scaled = (
        solve_precisely(problem, 0.1),
        solve_precisely((a, b, cost * scale), 0.1 * scale),
    )
    torch.testing.assert_close(scaled.value / scale, plain.value, atol=1e-9, rtol=1e-9)
    torch.testing.assert_close(scaled.f / scale, plain.f, atol=1e-8, rtol=1e-8)


@property_settings
@given(problems(zeros=False), st.floats(0, 1))
def test_entropic_cost_is_convex_in_target(problem: Problem, weight: float) -> None:
    """OT(s, Σ w p) <= Σ w OT(s, p), so the mixture objective lower-bounds the sum objective."""
    a, b, cost = problem
    other = torch.roll(b, 1, dims=0)
    separate = (
        weight * solve_precisely(problem).value
        + (1 - weight) * solve_precisely((a, other, cost)).value
    )
    combined = solve_precisely((a, weight * b + (1 - weight) * other, cost)).value
    assert bool((combined <= separate + 1e-9).all())
