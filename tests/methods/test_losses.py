"""Targets and losses of the methods, compared with direct reference computations."""

from collections.abc import Callable
from tempfile import TemporaryFile
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation import chunks
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.federation.protocol.prediction_reader import TeacherPredictions
from fedkd.losses import knot_loss
from fedkd.methods import knot
from fedkd.methods.base import Method, Targets
from fedkd.methods.baselines import (
    CrossEntropy,
    LogitAverage,
    LogitMatching,
    SharpenedAverage,
    SymmetricKL,
)
from fedkd.methods.knot import KNOT
from fedkd.transport.barycenter import barycenter
from fedkd.transport.ground_cost import LabelSpace
from tests.oracles import linear_program, reference_probs

MakePredictions = Callable[..., TeacherPredictions]
NUM_SAMPLES, NUM_TEACHERS, NUM_CLASSES = 7, 3, 5
SIZES = np.array([100.0, 300.0, 50.0])
ALL_METHODS: list[Method] = [
    KNOT(objective="sum"),
    KNOT(objective="sum", solver="sinkhorn"),
    KNOT(objective="mixture", weights="norm"),
    KNOT(objective="barycenter"),
    KNOT(objective="sum", normalize_weights=False, weights="norm"),
    KNOT(objective="sum", ce_weight=0.5),
    CrossEntropy(),
    CrossEntropy(weights="norm", normalize_weights=False),
    SymmetricKL(weights="norm"),
    SymmetricKL(weights="uniform", normalize_weights=False),
    LogitAverage(temperature=3.0),
    LogitMatching(),
    SharpenedAverage(),
]


def make_space(geometry: str = "ordinal") -> LabelSpace:
    return build_label_space(
        LabelsConfig(geometry=geometry, values=(0, 1, 2, 4, 8)),  # type: ignore[arg-type, call-arg]
        [str(i) for i in range(NUM_CLASSES)],
    )


def teacher_probs(seed: int = 0) -> Float64Array:
    return np.random.default_rng(seed).dirichlet(np.ones(NUM_CLASSES), (NUM_TEACHERS, NUM_SAMPLES))


def student_logits(seed: int = 1, count: int = NUM_SAMPLES) -> torch.Tensor:
    return torch.as_tensor(np.random.default_rng(seed).normal(size=(count, NUM_CLASSES)))


def size_weights() -> Float64Array:
    return SIZES / SIZES.sum()


def loss_value(
    method: Method, predictions: TeacherPredictions, indices: list[int], **keys: Any
) -> float:
    logits = student_logits()[indices]
    targets = method.build_targets(predictions, keys.get("space", make_space()))
    return float(method.loss(logits, targets, torch.tensor(indices)))


def student_probs(indices: list[int]) -> Float64Array:
    return np.asarray(torch.softmax(student_logits()[indices], dim=1).numpy())


def test_knot_sum_and_mixture_losses_equal_the_linear_program(
    make_predictions: MakePredictions,
) -> None:
    predictions, indices = make_predictions(teacher_probs(), SIZES), [5, 0, 2]
    probs, cost = reference_probs(predictions)[:, indices], make_space().cost
    separate = sum(
        w * linear_program(student_probs(indices), p, cost)
        for w, p in zip(size_weights(), probs, strict=True)
    )
    assert loss_value(KNOT(objective="sum"), predictions, indices) == pytest.approx(
        np.mean(separate), rel=1e-5
    )
    mixture = np.einsum("t,trc->rc", size_weights(), probs)
    combined = linear_program(student_probs(indices), mixture, cost).mean()
    assert loss_value(
        KNOT(objective="mixture", ce_weight=0), predictions, indices
    ) == pytest.approx(combined, rel=1e-5)


@pytest.mark.parametrize("objective", ["sum", "mixture", "barycenter"])
def test_knot_method_matches_knot_loss(
    objective, make_predictions: MakePredictions, monkeypatch
) -> None:
    monkeypatch.setattr("fedkd.methods.knot.SINKHORN_TOLERANCE", 1e-4)
    predictions, space = make_predictions(teacher_probs(), SIZES), make_space("hybrid")
    logits, probs = student_logits()[:2], reference_probs(predictions).swapaxes(0, 1)[:2]
    for solver in ("auto", "pot"):
        options = {"objective": objective, "solver": solver}
        expected = knot_loss(
            logits, probs, space.cost, weights=size_weights(), tolerance=1e-4, **options
        )
        value = loss_value(KNOT(**options), predictions, [0, 1], space=space)
        assert value == pytest.approx(float(expected), abs=1e-4)


def test_unnormalized_weights_sum_the_teacher_losses(make_predictions: MakePredictions) -> None:
    predictions, indices = make_predictions(teacher_probs()), list(range(NUM_SAMPLES))
    full = KNOT(objective="sum", weights="uniform", normalize_weights=False)
    third = KNOT(objective="sum", weights="uniform")
    assert loss_value(full, predictions, indices) == pytest.approx(
        3 * loss_value(third, predictions, indices), rel=1e-5
    )


@pytest.mark.parametrize("method", ALL_METHODS, ids=repr)
def test_ensemble_probabilities_sum_to_one(
    method: Method, make_predictions: MakePredictions
) -> None:
    ensemble = method.ensemble(make_predictions(teacher_probs(), SIZES), make_space())
    assert ensemble is not None
    np.testing.assert_allclose(ensemble.sum(axis=1), 1, atol=1e-3)


def test_ce_weight_adds_cross_entropy_term(make_predictions: MakePredictions) -> None:
    predictions, indices = make_predictions(teacher_probs(), SIZES), [1, 4]
    plain, entropy = (
        loss_value(KNOT(objective="sum"), predictions, indices),
        loss_value(CrossEntropy(), predictions, indices),
    )
    both = loss_value(KNOT(objective="sum", ce_weight=0.25), predictions, indices)
    assert both == pytest.approx(plain + 0.25 * entropy, rel=1e-6)


def test_barycenter_targets_are_the_weighted_barycenters(make_predictions: MakePredictions) -> None:
    predictions = make_predictions(teacher_probs(), SIZES)
    targets = KNOT(objective="barycenter").build_targets(predictions, make_space())
    probs = torch.as_tensor(reference_probs(predictions).transpose(1, 0, 2))
    weights = torch.as_tensor(size_weights()).expand(NUM_SAMPLES, NUM_TEACHERS)
    expected, _ = barycenter(probs, weights, torch.as_tensor(make_space().cost), 0.05)
    torch.testing.assert_close(targets.probs.double(), expected, atol=1e-5, rtol=1e-4)
    assert targets.warnings == ()


def test_cross_entropy_and_symmetric_kl_match_reference(make_predictions: MakePredictions) -> None:
    predictions, indices = make_predictions(teacher_probs(), SIZES), [6, 3, 3]
    p, s = reference_probs(predictions)[:, indices], student_probs(indices)
    mean = np.einsum("t,trc->rc", size_weights(), p)
    entropy = -(mean * np.log(s)).sum(axis=1).mean()
    assert loss_value(CrossEntropy(), predictions, indices) == pytest.approx(entropy, rel=1e-6)
    jeffreys = ((s - p) * (np.log(s) - np.log(p))).sum(axis=2) / 2
    expected = (size_weights() @ jeffreys).mean()
    assert loss_value(SymmetricKL(), predictions, indices) == pytest.approx(expected, rel=1e-5)


def test_feddf_and_dsfl_targets_match_reference(make_predictions: MakePredictions) -> None:
    predictions = make_predictions(teacher_probs(), SIZES)
    p = reference_probs(predictions)
    product = np.prod(p ** size_weights()[:, None, None], axis=0)
    for temperature in (1.0, 2.0):
        targets = LogitAverage(temperature=temperature, weights="size").build_targets(
            predictions, make_space()
        )
        raised = product ** (1 / temperature)
        np.testing.assert_allclose(
            targets.probs, raised / raised.sum(axis=1, keepdims=True), rtol=1e-5
        )
    scores = np.exp(np.einsum("t,trc->rc", size_weights(), p) / 0.1)
    sharp = SharpenedAverage(weights="size").build_targets(predictions, make_space()).probs
    np.testing.assert_allclose(sharp, scores / scores.sum(axis=1, keepdims=True), rtol=1e-5)


def test_fedmd_loss_is_the_l1_loss_of_centered_logits(make_predictions: MakePredictions) -> None:
    predictions, indices = make_predictions(teacher_probs(), SIZES), [4, 1]
    mean = np.einsum("t,trc->rc", size_weights(), np.log(reference_probs(predictions)))
    pair = (x - x.mean(dim=1, keepdim=True) for x in (student_logits(), torch.as_tensor(mean)))
    expected = torch.nn.functional.l1_loss(*(x[indices] for x in pair))
    assert loss_value(LogitMatching(weights="size"), predictions, indices) == pytest.approx(
        float(expected), rel=1e-5
    )


def test_tempered_cross_entropy_is_scaled_by_the_temperature_squared(
    make_predictions: MakePredictions,
) -> None:
    predictions, indices = make_predictions(teacher_probs(), SIZES), [0, 1]
    method = LogitAverage(temperature=2.0)
    target = method.build_targets(predictions, make_space()).probs[indices].double()
    expected = (
        -(target * torch.log_softmax(student_logits()[indices] / 2, dim=1)).sum(dim=1).mean() * 4
    )
    assert loss_value(method, predictions, indices) == pytest.approx(float(expected), rel=1e-5)


@pytest.mark.parametrize("method", ALL_METHODS, ids=lambda method: method.key)
@pytest.mark.parametrize("geometry", ["ordinal", "hybrid"])
def test_loss_gradient_matches_finite_differences(
    method: Method, geometry: str, make_predictions: MakePredictions, monkeypatch
) -> None:
    monkeypatch.setattr("fedkd.methods.knot.SINKHORN_TOLERANCE", 1e-10)
    if isinstance(method, KNOT):
        method = method.model_copy(update={"max_iter": 2000})
    predictions, indices = make_predictions(teacher_probs(), SIZES), torch.tensor([2, 5])
    targets = method.build_targets(predictions, make_space(geometry))
    logits = student_logits()[indices].requires_grad_()
    assert torch.autograd.gradcheck(
        lambda z: method.loss(z, targets, indices), logits, eps=1e-5, atol=1e-5
    )


@pytest.mark.parametrize("method", ALL_METHODS, ids=lambda method: method.key)
def test_targets_are_independent_of_chunk_size(
    method: Method, make_predictions: MakePredictions, monkeypatch: pytest.MonkeyPatch
) -> None:
    predictions = make_predictions(teacher_probs(), SIZES)
    full = method.build_targets(predictions, make_space())
    monkeypatch.setattr(chunks, "MAX_CHUNK_FLOATS", 2 * NUM_TEACHERS * NUM_CLASSES)
    monkeypatch.setattr(chunks, "CPU_CACHE_FLOATS", 2 * NUM_CLASSES)
    chunked = method.build_targets(predictions, make_space())
    assert torch.equal(full.probs, chunked.probs)
    assert full.probs.dtype == torch.float32
    indices, logits = torch.arange(NUM_SAMPLES), student_logits()
    assert torch.equal(method.loss(logits, full, indices), method.loss(logits, chunked, indices))


@pytest.mark.parametrize("method", ALL_METHODS, ids=lambda method: method.key)
def test_loss_and_gradient_are_finite_for_one_hot_predictions(
    method: Method, make_predictions: MakePredictions
) -> None:
    confident = np.eye(NUM_CLASSES)[
        np.random.default_rng(3).integers(NUM_CLASSES, size=(NUM_TEACHERS, NUM_SAMPLES))
    ]
    for geometry in ("ordinal", "hybrid"):
        targets = method.build_targets(make_predictions(confident, SIZES), make_space(geometry))
        logits = (student_logits() * 1000).float().requires_grad_()
        loss = method.loss(logits, targets, torch.arange(NUM_SAMPLES))
        loss.backward()
        assert logits.grad is not None
        assert bool(torch.isfinite(loss))
        assert bool(torch.isfinite(logits.grad).all())


@pytest.mark.parametrize("method", ALL_METHODS, ids=lambda method: method.key)
def test_distillation_loss_is_zero_for_empty_batch(
    method: Method, make_predictions: MakePredictions
) -> None:
    targets: Targets = method.build_targets(
        make_predictions(teacher_probs(), SIZES), make_space("hybrid")
    )
    empty = torch.empty(0, NUM_CLASSES, requires_grad=True)
    loss = method.loss(empty, targets, torch.empty(0, dtype=torch.int64))
    loss.backward()
    assert float(loss.detach()) == 0


def test_warns_if_sinkhorn_does_not_converge(
    make_predictions: MakePredictions, monkeypatch
) -> None:
    monkeypatch.setattr("fedkd.methods.knot.SINKHORN_TOLERANCE", 1e-6)
    method = KNOT(objective="sum", solver="sinkhorn", max_iter=1)
    targets = method.build_targets(make_predictions(teacher_probs(), SIZES), make_space())
    assert targets.warnings == ()
    method.loss(student_logits(), targets, torch.arange(NUM_SAMPLES))
    (warning,) = targets.warnings
    assert (warning.code, warning.details["count"]) == (
        "sinkhorn_not_converged",
        NUM_SAMPLES * NUM_TEACHERS,
    )


@pytest.mark.parametrize("solver", ["auto", "sinkhorn"])
def test_memory_mapped_targets_give_identical_loss(
    solver: Any, make_predictions: MakePredictions, monkeypatch: pytest.MonkeyPatch
) -> None:
    predictions, method = (
        make_predictions(teacher_probs(), SIZES),
        KNOT(objective="sum", weights="norm", solver=solver),
    )
    in_memory = method.build_targets(predictions, make_space())
    open_file = Mock(wraps=TemporaryFile)
    monkeypatch.setattr(knot, "TemporaryFile", open_file)
    monkeypatch.setattr(knot, "MAX_IN_MEMORY_FLOATS", 0)
    mapped = method.build_targets(predictions, make_space())
    open_file.assert_called_once()
    for indices in (torch.tensor([0, 1, 2]), torch.tensor([6, 3, 3])):
        z = student_logits()[indices].float()
        assert torch.equal(method.loss(z, in_memory, indices), method.loss(z, mapped, indices))
