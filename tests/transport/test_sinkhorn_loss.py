"""The standalone ``sinkhorn_loss``: values, gradients, teacher weights and input validation."""

from __future__ import annotations

import numpy as np
import ot
import pytest
import torch
from torch import Tensor

from fedkd.transport import sinkhorn_loss
from tests.errors import raises

POINTS = torch.tensor([[0.0, 0.0], [1.0, 0.0], [0.0, 2.0], [3.0, 1.0]], dtype=torch.float64)
COST = torch.cdist(POINTS, POINTS)
PRECISE = {"iterations": 2000, "tolerance": 1e-9}


def problem(seed: int = 0, num_samples: int = 5) -> tuple[Tensor, Tensor]:
    """Return float64 logits and targets of shape (num_samples, 4)."""
    generator = np.random.default_rng(seed)
    logits = torch.from_numpy(generator.normal(size=(num_samples, 4)))
    return logits, torch.from_numpy(generator.dirichlet(np.ones(4), num_samples))


def pot(a: Tensor, b: Tensor, epsilon: float) -> float:
    """Return POT's value for one pair."""
    solution = ot.solve(
        COST.numpy(), a.numpy(), b.numpy(), reg=epsilon, reg_type="KL", tol=1e-9, max_iter=1000
    )
    return float(solution.value)


@pytest.mark.parametrize("debias", [False, True])
def test_sinkhorn_loss_matches_pot(debias: bool) -> None:
    (logits, targets), epsilon = problem(), 0.5
    values = []
    for a, b in zip(torch.softmax(logits, dim=1), targets, strict=True):
        self_cost = (pot(a, a, epsilon) + pot(b, b, epsilon)) / 2 if debias else 0.0
        values.append(pot(a, b, epsilon) - self_cost)
    loss = sinkhorn_loss(logits, targets, COST, epsilon=epsilon, debias=debias, **PRECISE)
    assert float(loss) == pytest.approx(np.mean(values), abs=1e-6)


@pytest.mark.parametrize("debias", [False, True])
def test_sinkhorn_loss_gradient_matches_finite_differences(debias: bool) -> None:
    logits, targets = problem(1, num_samples=2)

    def loss(at: Tensor) -> Tensor:
        return sinkhorn_loss(at, targets, COST, epsilon=1.0, debias=debias, **PRECISE)

    assert torch.autograd.gradcheck(loss, logits.requires_grad_(), eps=1e-4, atol=1e-5, rtol=1e-3)


def test_sinkhorn_loss_is_weighted_sum_over_teachers() -> None:
    logits, first = problem(2)
    _, second = problem(3)
    weights = torch.rand(5, 2, dtype=torch.float64)
    combined = sinkhorn_loss(logits, torch.stack([first, second], 1), COST, weights=weights)
    each = [
        weights[row, k] * sinkhorn_loss(logits[[row]], targets[[row]], COST)
        for k, targets in enumerate((first, second))
        for row in range(5)
    ]
    torch.testing.assert_close(combined, sum(each) / 5)


def test_sinkhorn_loss_accepts_non_contiguous_targets_and_empty_batch() -> None:
    logits, first = problem(2)
    targets = torch.stack([first, problem(3)[1]])  # (num_teachers, batch_size, num_classes)
    strided = sinkhorn_loss(logits, targets.transpose(0, 1), COST)
    torch.testing.assert_close(strided, sinkhorn_loss(logits, torch.stack([*targets], 1), COST))
    assert float(sinkhorn_loss(logits[:0], first[:0], COST)) == 0


def test_half_precision_logits_are_upcast_to_float32() -> None:
    logits, targets = problem(4)
    half = logits.bfloat16().requires_grad_()
    loss = sinkhorn_loss(half, targets, COST)
    loss.backward()
    assert loss.dtype == torch.float32 and half.grad is not None
    torch.testing.assert_close(loss, sinkhorn_loss(half.float(), targets, COST))


@pytest.mark.parametrize(
    ("logits", "targets", "key"),
    [
        (torch.zeros(2, 4), torch.tensor([0, 3]), "targets.shape"),
        (torch.zeros(2, 3), torch.full((2, 3), 1 / 3), "logits.shape"),
        (torch.zeros(2, 4), torch.ones(2, 4), "targets"),
        (torch.full((2, 4), float("nan")), torch.full((2, 4), 0.25), "logits"),
    ],
)
def test_sinkhorn_loss_rejects_invalid_logits_and_targets(
    logits: Tensor, targets: Tensor, key: str
) -> None:
    with raises(ValueError, key=key):
        sinkhorn_loss(logits, targets, COST)


@pytest.mark.parametrize("shape", [(), (3,), (1, 3), (8, 1)])
def test_weights_broadcast_over_batch_and_teachers(shape: tuple[int, ...]) -> None:
    logits, targets = problem(num_samples=8)[0].float(), problem(num_samples=24)[1].view(8, 3, 4)
    weights = torch.rand(shape, generator=torch.Generator().manual_seed(0))
    reference = sinkhorn_loss(logits, targets, COST, weights=weights * torch.ones(8, 3))
    assert sinkhorn_loss(logits, targets, COST, weights=weights) == reference


@pytest.mark.parametrize("shape", [(8,), (8, 2), (9, 3), (1, 8, 3)])
def test_rejects_weights_that_do_not_broadcast(shape: tuple[int, ...]) -> None:
    logits, targets = problem(num_samples=8)[0].float(), problem(num_samples=24)[1].view(8, 3, 4)
    with raises(ValueError, key="weights.shape", value=shape):
        sinkhorn_loss(logits, targets, COST, weights=torch.ones(shape))
