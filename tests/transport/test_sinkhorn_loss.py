"""The loss for classifiers outside fedkd: POT's values, its slope, KNOT's weights, refusals."""

from __future__ import annotations

import numpy as np
import ot
import pytest
import torch
from torch import Tensor

from fedkd.transport import sinkhorn_loss

POINTS = torch.tensor([[0.0, 0.0], [1.0, 0.0], [0.0, 2.0], [3.0, 1.0]], dtype=torch.float64)
COST = torch.cdist(POINTS, POINTS)
EXACTLY = {"iterations": 2000, "tolerance": 1e-9}


def problem(seed: int = 0, rows: int = 5) -> tuple[Tensor, Tensor]:
    """Return logits and targets, (rows, 4) float64."""
    generator = np.random.default_rng(seed)
    logits = torch.from_numpy(generator.normal(size=(rows, 4)))
    return logits, torch.from_numpy(generator.dirichlet(np.ones(4), rows))


def pot(a: Tensor, b: Tensor, epsilon: float) -> float:
    """Return POT's value for one pair."""
    solution = ot.solve(
        COST.numpy(), a.numpy(), b.numpy(), reg=epsilon, reg_type="KL", tol=1e-9, max_iter=1000
    )
    return float(solution.value)


@pytest.mark.parametrize("debias", [False, True])
def test_value_is_the_mean_of_pots(debias: bool) -> None:
    (logits, targets), epsilon = problem(), 0.5
    values = []
    for a, b in zip(torch.softmax(logits, dim=1), targets, strict=True):
        own = (pot(a, a, epsilon) + pot(b, b, epsilon)) / 2 if debias else 0.0
        values.append(pot(a, b, epsilon) - own)
    loss = sinkhorn_loss(logits, targets, COST, epsilon=epsilon, debias=debias, **EXACTLY)
    assert float(loss) == pytest.approx(np.mean(values), abs=1e-6)


@pytest.mark.parametrize("debias", [False, True])
def test_gradient_is_that_of_finite_differences(debias: bool) -> None:
    logits, targets = problem(1, rows=2)

    def loss(at: Tensor) -> Tensor:
        return sinkhorn_loss(at, targets, COST, epsilon=1.0, debias=debias, **EXACTLY)

    assert torch.autograd.gradcheck(loss, logits.requires_grad_(), eps=1e-4, atol=1e-5, rtol=1e-3)


def test_teachers_count_by_their_weights() -> None:
    logits, first = problem(2)
    _, second = problem(3)
    weights = torch.rand(5, 2, dtype=torch.float64)
    together = sinkhorn_loss(logits, torch.stack([first, second], 1), COST, weights=weights)
    each = [
        weights[row, k] * sinkhorn_loss(logits[[row]], targets[[row]], COST)
        for k, targets in enumerate((first, second))
        for row in range(5)
    ]
    torch.testing.assert_close(together, sum(each) / 5)


def test_layout_in_memory_and_an_empty_batch_are_no_matter() -> None:
    logits, first = problem(2)
    targets = torch.stack([first, problem(3)[1]])  # (teachers, batch, labels)
    turned = sinkhorn_loss(logits, targets.transpose(0, 1), COST)
    torch.testing.assert_close(turned, sinkhorn_loss(logits, torch.stack([*targets], 1), COST))
    assert float(sinkhorn_loss(logits[:0], first[:0], COST)) == 0


def test_half_precision_learns_as_single() -> None:
    logits, targets = problem(4)
    half = logits.bfloat16().requires_grad_()
    loss = sinkhorn_loss(half, targets, COST)
    loss.backward()
    assert loss.dtype == torch.float32 and half.grad is not None
    torch.testing.assert_close(loss, sinkhorn_loss(half.float(), targets, COST))


@pytest.mark.parametrize(
    ("logits", "targets", "word"),
    [
        (torch.zeros(2, 4), torch.tensor([0, 3]), r"\(2,\)"),
        (torch.zeros(2, 3), torch.full((2, 3), 1 / 3), "as the cost"),
        (torch.zeros(2, 4), torch.ones(2, 4), "targets: smallest value"),
        (torch.full((2, 4), float("nan")), torch.full((2, 4), 0.25), "logits: smallest"),
    ],
)
def test_what_is_no_distribution_is_named(logits: Tensor, targets: Tensor, word: str) -> None:
    with pytest.raises(ValueError, match=word):
        sinkhorn_loss(logits, targets, COST)


@pytest.mark.parametrize("shape", [(), (3,), (1, 3), (8, 1)])
def test_weights_broadcast_over_batch_and_teachers(shape: tuple[int, ...]) -> None:
    logits, targets = problem(rows=8)[0].float(), problem(rows=24)[1].view(8, 3, 4)
    weights = torch.rand(shape, generator=torch.Generator().manual_seed(0))
    reference = sinkhorn_loss(logits, targets, COST, weights=weights * torch.ones(8, 3))
    assert sinkhorn_loss(logits, targets, COST, weights=weights) == reference


@pytest.mark.parametrize("shape", [(8,), (8, 2), (9, 3), (1, 8, 3)])
def test_rejects_weights_that_do_not_broadcast(shape: tuple[int, ...]) -> None:
    logits, targets = problem(rows=8)[0].float(), problem(rows=24)[1].view(8, 3, 4)
    with pytest.raises(ValueError, match="weights"):
        sinkhorn_loss(logits, targets, COST, weights=torch.ones(shape))
