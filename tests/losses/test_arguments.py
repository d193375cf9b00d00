"""Validation, devices and edge cases of the public losses."""

import numpy as np
import pytest
import torch
from scipy.spatial.distance import cdist

from fedkd.errors import FedkdWarning
from fedkd.losses import (
    SubclassProjection,
    cost_matrix,
    kd_loss,
    knot_loss,
    lelp_loss,
    topic_distillation_loss,
)
from fedkd.losses.subclass.assignment import SubclassConfig, subclass_conditionals
from tests.errors import raises
from tests.gpu.device import CUDA

X = torch.randn(4, 2, 3, generator=torch.Generator().manual_seed(0))
P, COST = X.softmax(dim=2), cost_matrix([0, 1, 3], power=2)
KD = {"logits": X[:, 0], "targets": P[:, 1]}
POSTERIORS = dict.fromkeys(["mean", "std", "teacher_mean", "teacher_std"], P[:, 0])
fit = SubclassProjection(2).fit
VALID = {
    kd_loss: KD,
    knot_loss: KD | {"targets": P, "cost": COST},
    lelp_loss: {"logits": -X, "targets": torch.tensor([0, 1, 1, 0]), "subclass_probs": P},
    topic_distillation_loss: KD | POSTERIORS,
    fit: {"embeddings": X[:, 0], "targets": [0, 1, 1, 0], "head_weight": X[0]},
    cost_matrix: {"positions": [1, 2]},
}
INVALID = [
    (kd_loss, "temperature", [0, np.nan]),
    (kd_loss, "targets", [P, X[:, 0], torch.ones(4, 1), [0, 1, 2, 3], [0, 1, 2, -100]]),
    (kd_loss, "reduction", ["batchmean"]),
    (knot_loss, "logits", [X[:, 0] * np.nan, X[:, 0] / 0]),
    (knot_loss, "targets", [X, P * np.nan, P.transpose(0, 1), P[:, :0], P[None], ["a"] * 4]),
    (knot_loss, "targets", [[P[:, 0]] * 4]),  # as many teachers as samples
    (knot_loss, "weights", [list(P[:, :, 0])]),
    (knot_loss, "cost", [-COST, 0 * COST, COST[:2], COST * np.nan, np.eye(3), None]),
    (knot_loss, "weights", [[1] * 4, [2, -1], [0, 0], [1, np.nan], torch.ones(1, 4, 2)]),
    (knot_loss, "ce_weight", [-1, np.nan]),
    (knot_loss, "solver", ["exact"]),
    (knot_loss, "objective", ["mean"]),
    (lelp_loss, "logits", [X.flatten(1), X[:, None]]),
    (lelp_loss, "subclass_probs", [X, P[:3], P[:, :1], torch.ones(4, 2, 1)]),
    (topic_distillation_loss, "mean", [X[0]]),
    (topic_distillation_loss, "teacher_std", [-P[:, 0], P[0], P[:, :1]]),
    (fit, "embeddings", [X, X[:, 0] * np.nan]),
    (fit, "targets", [[0, 1], P[:, 0], torch.ones(4)]),
    (fit, "head_weight", [X[0].T]),
    (cost_matrix, "positions", [[], ["low", "high"], [1, np.nan], X]),
]
CALLS = [
    (kd_loss, {}),
    (lelp_loss, {}),
    (topic_distillation_loss, {}),
    (knot_loss, {"tolerance": 1e-5, "relative_reg": 0.2}),
    (knot_loss, {"solver": "pot"}),
    (knot_loss, {"objective": "barycenter"}),
    (knot_loss, {"cost": COST**0.5}),
]


@pytest.mark.parametrize(("function", "key", "values"), INVALID)
def test_error_names_the_invalid_argument(function, key, values):
    for value in values:
        with raises((ValueError, TypeError), key=key):
            function(**VALID[function] | {key: value})


@pytest.mark.parametrize(("function", "options"), CALLS)
def test_loss_is_independent_of_autocast(function, options):
    arguments = VALID[function] | options
    expected = function(**arguments)
    with torch.autocast("cpu"):
        assert function(**arguments) == expected


@pytest.mark.slow
@pytest.mark.gpu
@pytest.mark.parametrize(("function", "options"), CALLS)
def test_loss_is_independent_of_device(function, options):
    arguments = VALID[function] | options
    expected = function(**arguments)
    moved = {key: arguments[key].to(CUDA) for key in arguments.keys() & {"logits", "mean"}}
    loss = function(**arguments | moved)
    assert loss.device == CUDA
    assert float(loss) == pytest.approx(float(expected), abs=1e-4)


@pytest.mark.parametrize(("function", "options"), CALLS)
def test_loss_of_an_empty_batch_is_zero(function, options):
    empty = {key: value if key == "cost" else value[:0] for key, value in VALID[function].items()}
    assert function(**empty | options) == 0


def test_cached_sinkhorn_solver_survives_inference_mode_and_in_place_cost_matrix_changes():
    logits, cost = X[:, 0].double().requires_grad_(), cost_matrix([0, 2, 7])
    with torch.inference_mode():
        expected = float(knot_loss(logits, P, cost, ce_weight=0))
    knot_loss(logits, P, cost, ce_weight=0).backward()
    cost *= 2
    assert knot_loss(logits, P, cost, ce_weight=0).item() == pytest.approx(2 * expected)


@pytest.mark.slow
def test_knot_loss_warns_if_sinkhorn_does_not_converge():
    with pytest.warns(FedkdWarning):
        knot_loss(**VALID[knot_loss], max_iter=1, tolerance=1e-9)


def test_cost_matrix_matches_scipy():
    np.testing.assert_allclose(cost_matrix(X[:, 0], power=2), cdist(X[:, 0], X[:, 0]) ** 2)


def test_standalone_lelp_clustering_matches_clients_even_with_an_empty_class():
    rng, labels = np.random.default_rng(0), np.repeat([0, 2], [34, 6])
    embeddings, head = rng.normal(size=(40, 9)), rng.normal(size=(3, 9))
    expected = subclass_conditionals(embeddings, head, np.eye(3)[labels], SubclassConfig(), "")
    projection = SubclassProjection()
    with raises(ValueError, code="not_fitted"):
        projection.transform(embeddings)
    np.testing.assert_allclose(projection.fit_transform(embeddings, labels, head), expected)
    shifted = torch.tensor(embeddings[:3] + head[0] - head[1])
    torch.testing.assert_close(projection.transform(shifted), torch.tensor(expected[:3]))
