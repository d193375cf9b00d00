"""KNOT against closed forms, independent computations and the published code."""

import math
from collections.abc import Callable

import numpy as np
import pytest
import torch
from torch import Tensor

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation.weights import scheme_weights
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.methods.base import Method
from fedkd.methods.baselines import CrossEntropy, LogitAverage, SymmetricKL
from fedkd.methods.knot import KNOT
from fedkd.metrics.scores import compute_scores
from fedkd.transport.barycenter import barycenter
from fedkd.transport.base import Transport
from fedkd.transport.ground_cost import Geometry, LabelSpace
from fedkd.transport.kernel import gibbs_kernel
from fedkd.transport.sinkhorn import solve
from fedkd.transport.solver import build_transport
from tests.oracles import linear_program, sinkhorn, transport_cost
from tests.transport.geomloss_compat import geomloss_cost, geomloss_schedule, geomloss_solve

STARS = ("1", "2", "3", "4", "5")
SCORES = (-2.0, -1.0, 0.0, 1.0, 2.0)
POINTS = {  # the class coordinates in the published code
    "ordinal": np.array(SCORES)[:, None],
    "onehot": np.eye(5),
    "hybrid": np.column_stack([np.eye(5), SCORES]),
}


def stars(geometry: Geometry, *, normalize: bool = True) -> LabelSpace:
    return build_label_space(
        LabelsConfig(geometry=geometry, values=SCORES, normalize=normalize),  # type: ignore[call-arg]
        STARS,
    )


def dirichlet(seed: int, *shape: int, concentration: float = 0.7) -> Float64Array:
    *batch, num_classes = shape
    return np.random.default_rng(seed).dirichlet(np.full(num_classes, concentration), batch)


def fit_logits(
    method: Method, predictions: TeacherPredictions, space: LabelSpace, steps: int = 1500
) -> Float64Array:
    """Optimize free logits for each sample with cosine decay and return the probabilities."""
    targets = method.build_targets(predictions, space)
    logits = torch.zeros(predictions.num_samples, predictions.num_classes, requires_grad=True)
    indices = torch.arange(predictions.num_samples)
    optimizer = torch.optim.Adam([logits], lr=0.1)
    for step in range(steps):
        optimizer.param_groups[0]["lr"] = 0.05 * (1 + math.cos(math.pi * step / steps))
        optimizer.zero_grad()
        method.loss(logits, targets, indices).backward()
        optimizer.step()
    return np.asarray(torch.softmax(logits.detach().double(), dim=1).numpy())


def mean_total_variation(a: Float64Array, b: Float64Array) -> float:
    return float(np.abs(a - b).sum(axis=-1).mean() / 2)


def test_ordinal_transport_cost_equals_area_between_cdfs() -> None:
    cost = torch.as_tensor(stars("ordinal").cost)
    a, b = torch.as_tensor(dirichlet(1, 64, 5)), torch.as_tensor(dirichlet(2, 64, 5))
    gibbs = gibbs_kernel(cost, 0.02)
    solution = solve(a, b, gibbs, iterations=500, tolerance=1e-9)
    area = (a - b).cumsum(dim=1).abs()[:, :-1].sum(dim=1) / 4
    assert float(transport_cost(a, b, solution, gibbs).sum()) == pytest.approx(
        float(area.sum()), rel=0.01
    )


def pair_costs(transport: Transport, a: Tensor, b: Tensor) -> Tensor:
    """Return the transport cost between corresponding rows of ``a`` and ``b``."""
    prepared, weight = transport.prepare(b)[:, None], torch.ones(1, 1)
    return torch.stack(
        [
            transport.total_cost(a[i : i + 1], prepared[i : i + 1], weight, torch.arange(1))
            for i in range(len(a))
        ]
    )


def test_one_hot_transport_cost_is_sqrt2_times_total_variation() -> None:
    space = stars("onehot", normalize=False)
    a, b = torch.as_tensor(dirichlet(1, 64, 5)), torch.as_tensor(dirichlet(2, 64, 5))
    transport = build_transport(space.cost)
    values = pair_costs(transport, a, b)
    expected = math.sqrt(2) * (a - b).abs().sum(dim=1) / 2
    torch.testing.assert_close(values, expected)
    np.testing.assert_allclose(values, linear_program(a.numpy(), b.numpy(), space.cost), rtol=1e-9)


def test_logit_gradient_matches_dual_formula_and_finite_differences() -> None:
    gibbs = gibbs_kernel(torch.as_tensor(stars("hybrid").cost), 0.05)
    logits = torch.as_tensor(np.random.default_rng(3).normal(size=(8, 5))).requires_grad_()
    b = torch.as_tensor(dirichlet(4, 8, 5))

    def total(z: torch.Tensor) -> torch.Tensor:
        s = torch.softmax(z, dim=1)
        return sinkhorn(s, b, gibbs, iterations=20_000, tolerance=1e-12).sum()

    total(logits).backward()
    s = torch.softmax(logits.detach(), dim=1)
    f = solve(s, b, gibbs, iterations=20_000, tolerance=1e-12).f
    formula = s * (f - (s * f).sum(dim=1, keepdim=True))
    step, differences = 1e-4, torch.zeros_like(formula)
    for i in range(8):
        for j in range(5):
            moved = torch.zeros_like(formula)
            moved[i, j] = step
            up, down = total(logits.detach() + moved), total(logits.detach() - moved)
            differences[i, j] = (up - down) / (2 * step)
    assert logits.grad is not None
    torch.testing.assert_close(logits.grad, formula)
    assert float((formula - differences).norm() / differences.norm()) < 1e-3


@pytest.mark.parametrize(
    ("method", "geometry"),
    [
        *((KNOT(objective="sum"), geometry) for geometry in ("ordinal", "hybrid", "onehot")),
        *(
            (KNOT(objective="sum", solver="sinkhorn"), geometry)
            for geometry in ("ordinal", "hybrid", "onehot")
        ),
        (KNOT(objective="mixture"), "hybrid"),
        (KNOT(objective="barycenter"), "hybrid"),
        (KNOT(objective="sum", ce_weight=0.1), "hybrid"),
        (CrossEntropy(), "onehot"),
        (SymmetricKL(), "onehot"),
        (LogitAverage(), "onehot"),
        (LogitAverage(temperature=2.0), "onehot"),
    ],
)
@pytest.mark.slow
def test_every_loss_recovers_a_single_teacher(
    method: Method, geometry: Geometry, make_predictions: Callable[..., TeacherPredictions]
) -> None:
    teacher = dirichlet(5, 1, 24, 5, concentration=1.0)
    result = fit_logits(method, make_predictions(teacher), stars(geometry), steps=600)
    assert mean_total_variation(result, teacher[0]) < 0.01


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        (KNOT(objective="sum", weights="uniform"), (1.0, 0.0, 0.0, 0.0, 0.0)),
        (KNOT(weights="uniform", objective="mixture"), (2 / 3, 0.0, 0.0, 0.0, 1 / 3)),
        (CrossEntropy(weights="uniform"), (2 / 3, 0.0, 0.0, 0.0, 1 / 3)),
    ],
    ids=lambda value: getattr(value, "key", ""),
)
@pytest.mark.slow
def test_summed_teacher_losses_learn_median_and_loss_to_teacher_mixture_learns_mean(
    method: Method, expected: tuple[float, ...], make_predictions: Callable[..., TeacherPredictions]
) -> None:
    confident = np.eye(5)[[0, 0, 4]][:, None]
    result = fit_logits(method, make_predictions(confident), stars("ordinal"))
    assert mean_total_variation(result, np.array([expected])) < 0.01


def test_dataset_size_teacher_weights_match_published_knot_code() -> None:
    sizes = np.array([133574.0, 194740.0, 116666.0, 397917.0])
    weights = scheme_weights("size", dirichlet(6, 4, 3, 5), sizes)
    assert weights.shape == (4, 3)
    for row in weights.T:
        np.testing.assert_allclose(row, (0.158, 0.231, 0.138, 0.472), atol=5e-4)


@pytest.mark.parametrize("geometry", ["ordinal", "hybrid", "onehot"])
def test_geomloss_compat_matches_geomloss(geometry: Geometry) -> None:
    geomloss = pytest.importorskip("geomloss")
    points = torch.as_tensor(POINTS[geometry], dtype=torch.float32)
    a = torch.as_tensor(dirichlet(7, 256, 5), dtype=torch.float32).requires_grad_()
    b = torch.as_tensor(dirichlet(8, 256, 5), dtype=torch.float32)
    oracle = geomloss.SamplesLoss(
        "sinkhorn", p=1, blur=0.001, debias=False, reach=None, backend="tensorized"
    )
    support = points.expand(256, *points.shape).contiguous()
    expected = oracle(a, support, b, support)
    (gradient,) = torch.autograd.grad(expected.sum(), a)
    f, value = geomloss_solve(a.detach(), b, geomloss_cost(points), geomloss_schedule(points))
    torch.testing.assert_close(value, expected.detach(), atol=1e-5, rtol=1e-5)
    torch.testing.assert_close(f, gradient, atol=1e-5, rtol=1e-5)


@pytest.mark.slow
def test_published_solver_underestimates_our_exact_transport_cost_by_a_quarter() -> None:
    a = torch.as_tensor(dirichlet(9, 2000, 5))
    b = torch.as_tensor(dirichlet(10, 2000, 5))
    points = torch.as_tensor(POINTS["hybrid"])
    _, values = geomloss_solve(a, b, geomloss_cost(points), geomloss_schedule(points))
    transport = build_transport(stars("hybrid", normalize=False).cost, solver="pot")
    exact = transport.sample_costs(a, b[:, None], torch.ones(2000, 1), torch.arange(2000))
    shortfall = 1 - (values / exact).numpy()
    assert shortfall.mean() == pytest.approx(0.24, abs=0.02)


def test_w1_penalizes_bimodal_prediction_that_semantic_distance_misses() -> None:
    space = stars("ordinal", normalize=False)
    bimodal = np.array([[0.5, 0.0, 0.0, 0.0, 0.5]])
    scores = compute_scores(bimodal, np.array([2]), space.cost, space.coordinates)
    assert scores.semantic_distance == pytest.approx(0.0)
    assert scores.w1 == pytest.approx(2.0)


def test_ordinal_plus_one_hot_ground_cost_matches_published_knot_code() -> None:
    row = stars("hybrid", normalize=False).cost[0]
    np.testing.assert_allclose(row, (0, 1.732, 2.449, 3.317, 4.243), atol=5e-4)


@pytest.mark.parametrize("geometry", ["ordinal", "hybrid"])
@pytest.mark.parametrize("solver", ["auto", "sinkhorn"])
def test_knot_loss_and_barycenter_commute_with_class_permutation(
    geometry: Geometry, solver: str, make_predictions: Callable[..., TeacherPredictions]
) -> None:
    order = np.array([3, 0, 4, 2, 1])
    probs, logits = dirichlet(11, 3, 6, 5), np.random.default_rng(12).normal(size=(6, 5))
    method = KNOT(objective="sum", solver=solver, weights="norm")  # type: ignore[arg-type]
    results = []
    for index in (np.arange(5), order):
        space = build_label_space(
            LabelsConfig(geometry=geometry, values=tuple(np.array(SCORES)[index])),  # type: ignore[call-arg]
            [STARS[i] for i in index],
        )
        targets = method.build_targets(make_predictions(probs[..., index]), space)
        z = torch.as_tensor(logits[:, index]).requires_grad_()
        loss = method.loss(z, targets, torch.arange(6))
        loss.backward()
        assert z.grad is not None
        center, _ = barycenter(
            torch.as_tensor(probs[..., index].transpose(1, 0, 2)),
            torch.full((6, 3), 1 / 3),
            torch.as_tensor(space.cost),
            0.05,
        )
        results.append((loss.detach(), z.grad, center))
    (loss, grad, center), (permuted_loss, permuted_grad, permuted_center) = results
    torch.testing.assert_close(permuted_loss, loss, atol=1e-6, rtol=1e-5)
    torch.testing.assert_close(permuted_grad, grad[:, order], atol=1e-6, rtol=1e-4)
    torch.testing.assert_close(permuted_center, center[:, order])
