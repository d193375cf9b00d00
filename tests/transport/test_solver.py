"""Automatic solver selection and exactness of the closed-form solvers."""

from typing import Any

import numpy as np
import pytest
import torch

from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.transport.ground_cost import LabelSpace
from fedkd.transport.solver import (
    ClosedFormTransport,
    EntropicTransport,
    build_transport,
)
from tests.oracles import linear_program


def space(count: int, **keys: Any) -> LabelSpace:
    return build_label_space(LabelsConfig(**keys), [f"label {i}" for i in range(count)])


def pairs(count: int, num_classes: int) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(num_classes)
    probs = rng.dirichlet(np.full(num_classes, 0.5), (2, count))
    return probs[0], probs[1]


CLOSED = {
    "unsorted line": space(5, geometry="ordinal", values=(3, -1, 10, 0, 4)),
    "line given as points": space(
        4, geometry="coordinates", coordinates=((0, 0), (3, 4), (6, 8), (1.5, 2))
    ),
    "ties on a line": space(4, geometry="ordinal", values=(1, 1, 2, 5)),
    "one-hot": space(6, geometry="onehot", normalize=False),
    "equal coordinates": space(
        3, geometry="coordinates", coordinates=((0, 0), (1, 0), (0.5, 0.75**0.5))
    ),
    "two labels": space(2, geometry="hybrid", values=(0, 7), normalize=False),
    "one label": space(1, geometry="onehot"),
}


@pytest.mark.parametrize("name", CLOSED)
def test_closed_form_optimal_transport_is_selected_and_matches_linear_program(name: str) -> None:
    labels = CLOSED[name]
    transport = build_transport(labels.cost)
    assert isinstance(transport, ClosedFormTransport)
    a, b = pairs(40, len(labels.names))
    student, teacher = torch.as_tensor(a), transport.prepare(torch.as_tensor(b))
    one = torch.ones(1, 1), torch.arange(1)
    values = [
        float(transport.total_cost(student[i : i + 1], teacher[i : i + 1, None], *one))
        for i in range(40)
    ]
    np.testing.assert_allclose(values, linear_program(a, b, labels.cost), atol=1e-9)


@pytest.mark.parametrize(
    "labels",
    [
        space(5, geometry="hybrid", values=(0, 1, 2, 3, 4)),
        space(4, geometry="ordinal", values=(0, 1, 2, 3), power=2),
        space(3, geometry="coordinates", coordinates=((0, 0), (1, 0), (0, 2))),
    ],
)
def test_sinkhorn_is_selected_for_general_costs(labels: LabelSpace) -> None:
    assert isinstance(build_transport(labels.cost), EntropicTransport)


def test_explicit_solver_overrides_automatic_selection() -> None:
    line = CLOSED["unsorted line"]
    assert isinstance(build_transport(line.cost, solver="sinkhorn"), EntropicTransport)


@pytest.mark.parametrize("normalize", [True, False])
def test_sinkhorn_regularization_is_relative_to_maximum_cost(normalize: bool) -> None:
    labels = space(4, geometry="hybrid", values=(0, 1, 2, 9), normalize=normalize)
    transport = build_transport(labels.cost, epsilon=0.1)
    assert isinstance(transport, EntropicTransport)
    assert transport.gibbs.epsilon == pytest.approx(0.1 * labels.cost.max())
