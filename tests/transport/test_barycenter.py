"""Wasserstein barycenters against POT and their laws."""

from __future__ import annotations

import numpy as np
import ot
import pytest
import torch
from torch import Tensor

from fedkd.errors import ScenarioError
from fedkd.transport.barycenter import barycenter

LINE = (torch.linspace(0, 1, 6)[:, None] - torch.linspace(0, 1, 6)).abs().double()


def drawn(seed: int, rows: int, teachers: int, labels: int) -> tuple[Tensor, Tensor]:
    draw = np.random.default_rng(seed)
    probs = draw.dirichlet(np.ones(labels), (rows, teachers))
    return torch.as_tensor(probs), torch.as_tensor(draw.dirichlet(np.ones(teachers), rows))


@pytest.mark.parametrize("epsilon", [0.5, 0.05])
def test_weighted_barycenters_equal_the_debiased_ones_of_pot(epsilon: float) -> None:
    probs, weights = drawn(1, 6, 4, 6)
    found, unconverged = barycenter(probs, weights, LINE, epsilon, tolerance=1e-10)
    assert unconverged == 0
    for p, w, q in zip(probs, weights, found, strict=True):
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
def test_a_teacher_and_its_equals_are_their_own_barycenter(cost: Tensor, epsilon: float) -> None:
    probs, weights = drawn(2, 20, 3, 6)
    probs[:5, 0] = torch.eye(6)[:5]  # certain of a label
    for same in (probs[:, :1], probs[:, :1].expand_as(probs)):
        found, unconverged = barycenter(same, weights[:, : same.shape[1]], cost, epsilon)
        assert unconverged == 0
        torch.testing.assert_close(found, probs[:, 0], atol=1e-6, rtol=0)


def test_the_barycenter_goes_from_the_exact_one_to_the_mixture_as_epsilon_grows() -> None:
    probs, weights = drawn(6, 20, 3, 2)
    first, cost = probs[:, :, 0], 1 - torch.eye(2).double()

    def distance(q: Tensor) -> Tensor:
        return (weights * (q[:, None] - first).abs()).sum(dim=1)

    exact = torch.stack([distance(teacher) for teacher in first.T]).min(dim=0).values  # the median
    sharp, _ = barycenter(probs, weights, cost, 0.05)
    assert float((distance(sharp[:, 0]) / exact).max()) < 1.02
    soft, _ = barycenter(probs, weights, cost, 1000.0)
    torch.testing.assert_close(soft, (weights[:, :, None] * probs).sum(dim=1), atol=1e-3, rtol=0)


def test_all_weight_on_one_teacher_ignores_the_others() -> None:
    probs, _ = drawn(3, 10, 3, 6)
    alone = torch.tensor([0.0, 1.0, 0.0]).double().expand(10, 3)
    found, _ = barycenter(probs, alone, LINE, 0.1)
    torch.testing.assert_close(found, probs[:, 1], atol=1e-6, rtol=1e-5)


def test_the_barycenter_of_two_point_masses_lies_between_them() -> None:
    ends = torch.eye(6, dtype=torch.float64)[[0, 4]][None]
    found, _ = barycenter(ends, torch.full((1, 2), 0.5), LINE**2, 0.02, iterations=5000)
    assert int(found.argmax()) == 2
    assert float((found * torch.arange(6)).sum()) == pytest.approx(2, abs=1e-3)


def test_rows_are_independent_and_may_be_absent() -> None:
    probs, weights = drawn(4, 8, 3, 6)
    together, _ = barycenter(probs, weights, LINE, 0.05)
    alone, _ = barycenter(probs[3:4], weights[3:4], LINE, 0.05)
    torch.testing.assert_close(together[3:4], alone)
    nothing, unconverged = barycenter(probs[:0], weights[:0], LINE, 0.05)
    assert (nothing.shape, unconverged) == ((0, 6), 0)


def test_rows_that_do_not_settle_are_counted_and_a_tiny_epsilon_is_refused() -> None:
    probs, weights = drawn(5, 8, 3, 6)
    _, unconverged = barycenter(probs, weights, LINE, 0.05, iterations=2, tolerance=1e-12)
    assert unconverged == 8
    for epsilon in (0.0, 1e-4):
        with pytest.raises(ScenarioError, match="epsilon"):
            barycenter(probs, weights, LINE, epsilon)


def test_a_row_that_rests_for_a_while_is_not_taken_for_settled() -> None:
    """For a small ε, q stands still while scalings grow that will move it by a tenth."""
    probs, weights = drawn(0, 40, 4, 6)
    found, unconverged = barycenter(probs, weights, LINE, 0.01)
    settled, _ = barycenter(probs, weights, LINE, 0.01, iterations=1000, tolerance=-1.0)
    wrong = (found - settled).abs().sum(dim=1) > 1e-3
    assert int(wrong.sum()) <= unconverged <= 3
