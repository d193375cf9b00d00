"""Property-based tests of the Sinkhorn divergence and Wasserstein barycenters."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from fedkd.losses import gaussian_w2
from fedkd.transport.barycenter import barycenter
from fedkd.transport.kernel import GibbsKernel, gibbs_kernel
from tests.oracles import gaussian_barycenter, sinkhorn
from tests.transport.problems import Problem, problems

property_settings = settings(max_examples=25, deadline=None, derandomize=True)


def divergence(a: torch.Tensor, b: torch.Tensor, gibbs: GibbsKernel) -> torch.Tensor:
    """Return OT(a, b) − ½ OT(a, a) − ½ OT(b, b) for each row (Feydy et al., 2019).

    The gradient with respect to ``a`` is the dual potential of (a, b) minus that of (a, a).
    """

    def biased(x: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
        return sinkhorn(x, y, gibbs, iterations=20_000, tolerance=1e-11)

    self_cost = biased(a, a.detach())
    # ∂OT(a, a)/∂a is twice the potential, so halve the value but not the gradient.
    return biased(a, b) - self_cost + (self_cost.detach() - biased(b, b)) / 2


@property_settings
@given(problems(zeros=False), st.sampled_from([1.0, 0.3, 0.1]))
def test_sinkhorn_divergence_is_symmetric_non_negative_and_zero_for_equal_marginals(
    problem: Problem, epsilon: float
) -> None:
    a, b, cost = problem
    gibbs = gibbs_kernel(cost, epsilon)
    leaf = a.clone().requires_grad_()
    same = divergence(leaf, a, gibbs)
    (grad,) = torch.autograd.grad(same.sum(), leaf)
    assert float(same.detach().abs().max()) <= 1e-9
    assert float((grad - grad.mean(dim=1, keepdim=True)).abs().max()) <= 1e-6
    distance = divergence(a, b, gibbs)
    assert bool((distance >= -1e-9).all())
    torch.testing.assert_close(distance, divergence(b, a, gibbs))


@property_settings
@given(problems(labels=5, zeros=False))
def test_sinkhorn_divergence_gradient_matches_finite_differences(problem: Problem) -> None:
    a, b, cost = problem
    gibbs = gibbs_kernel(cost, 0.2)
    leaf = a.clone().requires_grad_()
    value = divergence(leaf, b, gibbs)
    (grad,) = torch.autograd.grad(value.sum(), leaf)
    delta = torch.zeros_like(a)
    delta[:, 0], delta[:, 1] = 1e-6, -1e-6
    up = divergence(a + delta, b, gibbs)
    down = divergence(a - delta, b, gibbs)
    torch.testing.assert_close((up - down) / 2e-6, grad[:, 0] - grad[:, 1], atol=1e-5, rtol=1e-4)


@st.composite
def gaussians(draw: st.DrawFn) -> tuple[torch.Tensor, ...]:
    """Draw the teachers' means, standard deviations and weights, and one student Gaussian."""
    generator = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    teachers, width = draw(st.integers(1, 6)), draw(st.integers(1, 8))
    parts = (
        generator.normal(size=(teachers, width)),
        generator.gamma(1.0, size=(teachers, width)),
        generator.dirichlet(np.ones(teachers)),
        generator.normal(size=width),
        generator.gamma(1.0, size=width),
    )
    return tuple(torch.as_tensor(part) for part in parts)


@property_settings
@given(gaussians())
def test_weighted_gaussian_w2_equals_distance_to_barycenter_plus_constant(
    case: tuple[torch.Tensor, ...],
) -> None:
    means, stds, weights, mean, std = case
    center, width = gaussian_barycenter(means, stds, weights)
    constant = (weights * gaussian_w2(center, width, means, stds)).sum()
    total = (weights * gaussian_w2(mean, std, means, stds)).sum()
    torch.testing.assert_close(total, gaussian_w2(mean, std, center, width) + constant)


@pytest.mark.slow
@property_settings
@given(problems(labels=5, zeros=False), st.randoms(use_true_random=False))
def test_barycenter_is_equivariant_to_class_order(problem: Problem, random: object) -> None:
    a, b, cost = problem
    order = list(range(len(cost)))
    random.shuffle(order)  # type: ignore[attr-defined]
    both = torch.stack([a, b], dim=1)
    half = torch.full((len(a), 2), 0.5)
    plain, _ = barycenter(both, half, cost, 0.2, tolerance=1e-10)
    moved, _ = barycenter(both[:, :, order], half, cost[order][:, order], 0.2, tolerance=1e-10)
    torch.testing.assert_close(moved, plain[:, order], atol=1e-7, rtol=1e-6)
