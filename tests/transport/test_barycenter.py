"""Wasserstein barycenters: comparison with POT, limiting cases and convergence."""

import numpy as np
import ot
import pytest
import torch
from torch import Tensor

from fedkd.errors import ScenarioError
from fedkd.transport.barycenter import barycenter
from tests.errors import raises

LINE = (torch.linspace(0, 1, 6)[:, None] - torch.linspace(0, 1, 6)).abs().double()


def random_inputs(
    seed: int, num_samples: int, teachers: int, num_classes: int
) -> tuple[Tensor, Tensor]:
    rng = np.random.default_rng(seed)
    probs = rng.dirichlet(np.ones(num_classes), (num_samples, teachers))
    return torch.as_tensor(probs), torch.as_tensor(rng.dirichlet(np.ones(teachers), num_samples))


@pytest.mark.parametrize("epsilon", [0.5, 0.05])
def test_barycenter_matches_pot_debiased_barycenter(epsilon: float) -> None:
    probs, weights = random_inputs(1, 6, 4, 6)
    result, unconverged = barycenter(probs, weights, LINE, epsilon, tolerance=1e-10)
    assert unconverged == 0
    for p, w, q in zip(probs, weights, result, strict=True):
        expected = ot.bregman.barycenter_debiased(
            p.T.numpy(),
            LINE.numpy(),
            epsilon,
            weights=w.numpy(),
            numItermax=20_000,
            stopThr=1e-12,
        )
        np.testing.assert_allclose(q, expected / expected.sum(), atol=1e-5)


@pytest.mark.parametrize("epsilon", [2.0, 0.2, 0.02])
@pytest.mark.parametrize("cost", [LINE, LINE**2, 1 - torch.eye(6).double(), LINE.round()])
def test_barycenter_of_identical_distributions_is_that_distribution(
    cost: Tensor, epsilon: float
) -> None:
    probs, weights = random_inputs(2, 20, 3, 6)
    probs[:5, 0] = torch.eye(6)[:5]  # point masses
    for same in (probs[:, :1], probs[:, :1].expand_as(probs)):
        result, unconverged = barycenter(same, weights[:, : same.shape[1]], cost, epsilon)
        assert unconverged == 0
        torch.testing.assert_close(result, probs[:, 0], atol=1e-6, rtol=0)


def test_barycenter_moves_from_median_to_mixture_as_epsilon_grows() -> None:
    probs, weights = random_inputs(6, 20, 3, 2)
    first, cost = probs[:, :, 0], 1 - torch.eye(2).double()

    def distance(q: Tensor) -> Tensor:
        return (weights * (q[:, None] - first).abs()).sum(dim=1)

    exact = torch.stack([distance(teacher) for teacher in first.T]).min(dim=0).values  # the median
    sharp, _ = barycenter(probs, weights, cost, 0.05)
    assert float((distance(sharp[:, 0]) / exact).max()) < 1.02
    soft, _ = barycenter(probs, weights, cost, 1000.0)
    torch.testing.assert_close(soft, (weights[:, :, None] * probs).sum(dim=1), atol=1e-3, rtol=0)


def test_barycenter_ignores_zero_weight_teachers() -> None:
    probs, _ = random_inputs(3, 10, 3, 6)
    single = torch.tensor([0.0, 1.0, 0.0]).double().expand(10, 3)
    result, _ = barycenter(probs, single, LINE, 0.1)
    torch.testing.assert_close(result, probs[:, 1], atol=1e-6, rtol=1e-5)


def test_barycenter_of_two_point_masses_is_their_midpoint() -> None:
    ends = torch.eye(6, dtype=torch.float64)[[0, 4]][None]
    result, _ = barycenter(ends, torch.full((1, 2), 0.5), LINE**2, 0.02, iterations=5000)
    assert int(result.argmax()) == 2
    assert float((result * torch.arange(6)).sum()) == pytest.approx(2, abs=1e-3)


def test_barycenter_is_batch_independent_and_accepts_empty_batch() -> None:
    probs, weights = random_inputs(4, 8, 3, 6)
    combined, _ = barycenter(probs, weights, LINE, 0.05)
    single, _ = barycenter(probs[3:4], weights[3:4], LINE, 0.05)
    torch.testing.assert_close(combined[3:4], single)
    empty, unconverged = barycenter(probs[:0], weights[:0], LINE, 0.05)
    assert (empty.shape, unconverged) == ((0, 6), 0)


def test_barycenter_counts_unconverged_samples_and_rejects_tiny_epsilon() -> None:
    probs, weights = random_inputs(5, 8, 3, 6)
    _, unconverged = barycenter(probs, weights, LINE, 0.05, iterations=2, tolerance=1e-12)
    assert unconverged == 8
    for epsilon in (-1.0, 1e-4):
        with raises(ScenarioError, key="epsilon", value=epsilon):
            barycenter(probs, weights, LINE, epsilon)


@pytest.mark.slow
def test_barycenter_plateau_is_not_reported_as_convergence() -> None:
    """For small ε, the iterate can stall while the scalings grow, and later move by 0.1."""
    probs, weights = random_inputs(0, 40, 4, 6)
    result, unconverged = barycenter(probs, weights, LINE, 0.01)
    converged, _ = barycenter(probs, weights, LINE, 0.01, iterations=1000, tolerance=-1.0)
    wrong = (result - converged).abs().sum(dim=1) > 1e-3
    assert int(wrong.sum()) <= unconverged <= 3
