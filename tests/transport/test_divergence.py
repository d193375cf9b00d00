"""Debiased and unbalanced transport: limiting cases, gradients and minimizers."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch import Tensor

from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.transport.divergence import SinkhornDivergence
from fedkd.transport.solver import ClosedFormTransport, build_transport
from tests.oracles import linear_program

POINTS = ((0.0, 0.0), (1.0, 0.0), (0.0, 2.0), (3.0, 1.0))
SPACE = build_label_space(LabelsConfig(geometry="coordinates", coordinates=POINTS), list("abcd"))
PRECISE = {"iterations": 5000, "tolerance": 1e-9}


def random_probs(seed: int, rows: int = 6) -> Tensor:
    return torch.from_numpy(np.random.default_rng(seed).dirichlet(np.ones(4), rows))


def values(transport: SinkhornDivergence, a: Tensor, b: Tensor) -> Tensor:
    """Return the value of each pair."""
    prepared, one = transport.prepare(b[:, None]), torch.ones(len(a), 1)
    rows = torch.arange(len(a))
    return torch.stack(
        [transport.total_cost(a[[i]], prepared, one, rows[[i]]) for i in range(len(a))]
    )


def divergence(**keys: object) -> SinkhornDivergence:
    transport = build_transport(SPACE.cost, **{**PRECISE, **keys})  # type: ignore[arg-type]
    assert isinstance(transport, SinkhornDivergence)
    return transport


@pytest.mark.parametrize("reach", [None, 0.3])
def test_debiased_divergence_is_symmetric_and_positive_definite(reach: float | None) -> None:
    debiased = divergence(debias=True, reach=reach, epsilon=0.2)
    a, b = random_probs(0), random_probs(1)
    assert torch.allclose(values(debiased, a, a), torch.zeros(6).double(), atol=1e-6)
    assert (values(debiased, a, b) > 1e-3).all()
    assert torch.allclose(values(debiased, a, b), values(debiased, b, a), atol=1e-6)


@pytest.mark.parametrize(("debias", "reach"), [(True, None), (False, 0.3), (True, 0.3)])
def test_divergence_gradient_matches_finite_differences(debias: bool, reach: float | None) -> None:
    transport = divergence(debias=debias, reach=reach, epsilon=0.1)
    a, b, step = random_probs(2, 1), random_probs(3, 1), 1e-5
    student = a.clone().requires_grad_()
    values(transport, student, b).sum().backward()
    assert student.grad is not None
    for i, j in ((0, 1), (1, 2), (2, 3)):
        delta = torch.zeros(1, 4).double()
        delta[0, i], delta[0, j] = step, -step
        difference = values(transport, a + delta, b) - values(transport, a - delta, b)
        grad = float(student.grad[0, i] - student.grad[0, j])
        assert float(difference) / (2 * step) == pytest.approx(grad, rel=1e-3, abs=1e-5)


@pytest.mark.slow
def test_unbalanced_sinkhorn_with_large_marginal_penalty_approaches_exact_transport() -> None:
    a, b = random_probs(4), random_probs(5)
    transport = divergence(reach=1e4, epsilon=0.005)
    expected = linear_program(a.numpy(), b.numpy(), SPACE.cost)
    np.testing.assert_allclose(values(transport, a, b).numpy(), expected, atol=0.02)


def test_unbalanced_transport_cost_is_capped_by_the_marginal_penalty() -> None:
    """Beyond the reach, destroying and creating mass is cheaper than transporting it."""
    one, other = torch.eye(4).double()[[0]], torch.eye(4).double()[[3]]
    near = float(values(divergence(reach=0.05, epsilon=0.005), one, other))
    assert near == pytest.approx(2 * 0.05 + 0.005, rel=0.02)  # ε is the empty plan's KL term
    assert float(values(divergence(reach=1e3, epsilon=0.005), one, other)) == pytest.approx(
        float(SPACE.cost[0, 3]), rel=0.02
    )


def test_debiased_sinkhorn_loss_is_minimized_at_the_target() -> None:
    target, distances = random_probs(6), {}
    for debias in (False, True):
        transport = build_transport(SPACE.cost, epsilon=0.3, debias=debias, iterations=500)
        prepared = transport.prepare(target[:, None].float())
        logits = torch.zeros(6, 4, requires_grad=True)
        optimizer = torch.optim.Adam([logits], lr=0.05)
        for _ in range(300):
            optimizer.zero_grad()
            student = torch.softmax(logits, dim=1)
            transport.total_cost(student, prepared, torch.ones(6, 1), torch.arange(6)).backward()
            optimizer.step()
        distances[debias] = float((torch.softmax(logits.detach(), dim=1) - target).abs().sum())
    assert distances[True] < 0.1 * distances[False]


def test_closed_form_is_used_for_debiased_but_not_unbalanced_transport() -> None:
    line = build_label_space(LabelsConfig(geometry="ordinal", values=(0, 1, 3)), list("abc"))
    assert isinstance(build_transport(line.cost, debias=True), ClosedFormTransport)
    assert isinstance(build_transport(line.cost, reach=0.5), SinkhornDivergence)
