"""Targets and losses of every method against direct sums over rows, teachers and labels."""

from __future__ import annotations

from collections.abc import Callable
from tempfile import TemporaryFile
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
import torch

from fedkd._utils.arrays import Float64Array
from fedkd.aggregation import chunks
from fedkd.methods import knot
from fedkd.methods.base import Method, Targets
from fedkd.methods.baselines import CrossEntropy, LogitAverage, SharpenedAverage, SymmetricKL
from fedkd.methods.knot import KNOT
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.config import LabelsConfig
from fedkd.transport.barycenter import barycenter
from fedkd.transport.ground_cost import LabelSpace, build_label_space
from tests.oracles import exact_answers, linear_program

MakeIntake = Callable[..., TeacherPredictions]
ROWS, TEACHERS, LABELS = 7, 3, 5
SIZES = np.array([100.0, 300.0, 50.0])
EVERY: list[Method] = [
    KNOT(objective="sum"),
    KNOT(objective="sum", solver="sinkhorn"),
    KNOT(objective="mixture", weights="entropy"),
    KNOT(objective="barycenter"),
    KNOT(objective="sum", solver="geomloss_compat", normalize_weights=False, weights="norm"),
    KNOT(objective="sum", ce_weight=0.5),
    CrossEntropy(),
    CrossEntropy(weights="norm", normalize_weights=False),
    SymmetricKL(weights="confidence"),
    SymmetricKL(weights="uniform", normalize_weights=False),
    LogitAverage(temperature=3.0),
    SharpenedAverage(),
]


def line(geometry: str = "ordinal") -> LabelSpace:
    return build_label_space(
        LabelsConfig(geometry=geometry, values=(0, 1, 2, 4, 8)),  # type: ignore[arg-type, call-arg]
        [str(i) for i in range(LABELS)],
    )


def answers(seed: int = 0) -> Float64Array:
    return np.random.default_rng(seed).dirichlet(np.ones(LABELS), (TEACHERS, ROWS))


def student(seed: int = 1, count: int = ROWS) -> torch.Tensor:
    return torch.as_tensor(np.random.default_rng(seed).normal(size=(count, LABELS)))


def shares() -> Float64Array:
    return SIZES / SIZES.sum()


def value(method: Method, intake: TeacherPredictions, rows: list[int], **keys: Any) -> float:
    logits = student()[rows]
    targets = method.build_targets(intake, keys.get("space", line()))
    return float(method.loss(logits, targets, torch.tensor(rows)))


def soft(rows: list[int]) -> Float64Array:
    return np.asarray(torch.softmax(student()[rows], dim=1).numpy())


def test_sum_and_mixture_equal_the_linear_program(make_intake: MakeIntake) -> None:
    intake, rows = make_intake(answers(), SIZES), [5, 0, 2]
    probs, cost = exact_answers(intake)[:, rows], line().cost
    apart = sum(
        w * linear_program(soft(rows), p, cost) for w, p in zip(shares(), probs, strict=True)
    )
    assert value(KNOT(objective="sum"), intake, rows) == pytest.approx(np.mean(apart), rel=1e-5)
    mixture = np.einsum("t,trc->rc", shares(), probs)
    together = linear_program(soft(rows), mixture, cost).mean()
    assert value(KNOT(objective="mixture"), intake, rows) == pytest.approx(together, rel=1e-5)


def test_unnormalized_weights_add_up_as_they_are(make_intake: MakeIntake) -> None:
    intake, rows = make_intake(answers()), list(range(ROWS))
    full = KNOT(objective="sum", weights="uniform", normalize_weights=False)
    third = KNOT(objective="sum", weights="uniform")
    assert value(full, intake, rows) == pytest.approx(3 * value(third, intake, rows), rel=1e-5)


@pytest.mark.parametrize("method", EVERY, ids=repr)
def test_what_all_teachers_answer_is_on_the_simplex(
    method: Method, make_intake: MakeIntake
) -> None:
    """It is measured on the test set, and goes down as a digest."""
    ensemble = method.ensemble(make_intake(answers(), SIZES), line())
    assert ensemble is not None
    np.testing.assert_allclose(ensemble.sum(axis=1), 1, atol=1e-3)


def test_lambda_adds_cross_entropy(make_intake: MakeIntake) -> None:
    intake, rows = make_intake(answers(), SIZES), [1, 4]
    plain, entropy = value(KNOT(objective="sum"), intake, rows), value(CrossEntropy(), intake, rows)
    both = value(KNOT(objective="sum", ce_weight=0.25), intake, rows)
    assert both == pytest.approx(plain + 0.25 * entropy, rel=1e-6)


def test_barycenter_targets_are_the_weighted_barycenters(make_intake: MakeIntake) -> None:
    intake = make_intake(answers(), SIZES)
    targets = KNOT(objective="barycenter").build_targets(intake, line())
    probs = torch.as_tensor(exact_answers(intake).transpose(1, 0, 2))
    weights = torch.as_tensor(shares()).expand(ROWS, TEACHERS)
    expected, _ = barycenter(probs, weights, torch.as_tensor(line().cost), 0.05)
    torch.testing.assert_close(targets.probs.double(), expected, atol=1e-5, rtol=1e-4)
    assert targets.warnings == ()


def test_baselines_equal_their_sums(make_intake: MakeIntake) -> None:
    intake, rows = make_intake(answers(), SIZES), [6, 3, 3]
    p, s = exact_answers(intake)[:, rows], soft(rows)
    mean = np.einsum("t,trc->rc", shares(), p)
    entropy = -(mean * np.log(s)).sum(axis=1).mean()
    assert value(CrossEntropy(), intake, rows) == pytest.approx(entropy, rel=1e-6)
    jeffreys = ((s - p) * (np.log(s) - np.log(p))).sum(axis=2) / 2
    expected = (shares() @ jeffreys).mean()
    assert value(SymmetricKL(), intake, rows) == pytest.approx(expected, rel=1e-5)


def test_averages_are_as_defined(make_intake: MakeIntake) -> None:
    intake = make_intake(answers(), SIZES)
    p = exact_answers(intake)
    product = np.prod(p ** shares()[:, None, None], axis=0)
    for temperature in (1.0, 2.0):
        targets = LogitAverage(temperature=temperature).build_targets(intake, line())
        raised = product ** (1 / temperature)
        np.testing.assert_allclose(
            targets.probs, raised / raised.sum(axis=1, keepdims=True), rtol=1e-5
        )
    scores = np.exp(np.einsum("t,trc->rc", shares(), p) / 0.1)
    sharp = SharpenedAverage().build_targets(intake, line()).probs
    np.testing.assert_allclose(sharp, scores / scores.sum(axis=1, keepdims=True), rtol=1e-5)


def test_tempered_cross_entropy_is_scaled_by_the_temperature_squared(
    make_intake: MakeIntake,
) -> None:
    intake, rows = make_intake(answers(), SIZES), [0, 1]
    method = LogitAverage(temperature=2.0)
    target = method.build_targets(intake, line()).probs[rows].double()
    expected = -(target * torch.log_softmax(student()[rows] / 2, dim=1)).sum(dim=1).mean() * 4
    assert value(method, intake, rows) == pytest.approx(float(expected), rel=1e-5)


# Where a solve has not converged, the potentials are not the gradient of its value.
CONVERGED = [method for method in EVERY if "geomloss" not in method.key]


@pytest.mark.parametrize("method", CONVERGED, ids=lambda method: method.key)
@pytest.mark.parametrize("geometry", ["ordinal", "hybrid"])
def test_the_gradient_is_that_of_the_loss(
    method: Method, geometry: str, make_intake: MakeIntake
) -> None:
    if isinstance(method, KNOT):
        method = method.model_copy(update={"max_iter": 2000, "tolerance": 1e-10})
    intake, rows = make_intake(answers(), SIZES), torch.tensor([2, 5])
    targets = method.build_targets(intake, line(geometry))
    logits = student()[rows].requires_grad_()
    assert torch.autograd.gradcheck(
        lambda z: method.loss(z, targets, rows), logits, eps=1e-5, atol=1e-5
    )


@pytest.mark.parametrize("method", EVERY, ids=lambda method: method.key)
def test_targets_do_not_depend_on_the_block_size(
    method: Method, make_intake: MakeIntake, monkeypatch: pytest.MonkeyPatch
) -> None:
    intake = make_intake(answers(), SIZES)
    whole = method.build_targets(intake, line())
    monkeypatch.setattr(chunks, "MAX_CHUNK_FLOATS", 2 * TEACHERS * LABELS)
    monkeypatch.setattr(chunks, "CPU_CACHE_FLOATS", 2 * LABELS)
    pieces = method.build_targets(intake, line())
    assert torch.equal(whole.probs, pieces.probs)
    assert whole.probs.dtype == torch.float32
    rows, logits = torch.arange(ROWS), student()
    assert torch.equal(method.loss(logits, whole, rows), method.loss(logits, pieces, rows))


@pytest.mark.parametrize("method", EVERY, ids=lambda method: method.key)
def test_certain_teachers_and_students_give_numbers(
    method: Method, make_intake: MakeIntake
) -> None:
    sure = np.eye(LABELS)[np.random.default_rng(3).integers(LABELS, size=(TEACHERS, ROWS))]
    for geometry in ("ordinal", "hybrid"):
        targets = method.build_targets(make_intake(sure, SIZES), line(geometry))
        logits = (student() * 1000).float().requires_grad_()
        loss = method.loss(logits, targets, torch.arange(ROWS))
        loss.backward()
        assert logits.grad is not None
        assert bool(torch.isfinite(loss))
        assert bool(torch.isfinite(logits.grad).all())


@pytest.mark.parametrize("method", EVERY, ids=lambda method: method.key)
def test_logits_that_do_not_fit_are_refused_and_an_empty_batch_is_none(
    method: Method, make_intake: MakeIntake
) -> None:
    targets: Targets = method.build_targets(make_intake(answers(), SIZES), line("hybrid"))
    with pytest.raises(ValueError, match=r"logits\.dtype"):
        method.loss(student().half(), targets, torch.arange(ROWS))
    with pytest.raises(ValueError, match=r"logits\.shape"):
        method.loss(student()[:, :4], targets, torch.arange(ROWS))
    empty = torch.empty(0, LABELS, requires_grad=True)
    loss = method.loss(empty, targets, torch.empty(0, dtype=torch.int64))
    loss.backward()
    assert float(loss.detach()) == 0


def test_solves_that_stop_early_become_a_warning(make_intake: MakeIntake) -> None:
    method = KNOT(objective="sum", solver="sinkhorn", max_iter=1, tolerance=1e-6)
    targets = method.build_targets(make_intake(answers(), SIZES), line())
    assert targets.warnings == ()
    method.loss(student(), targets, torch.arange(ROWS))
    assert targets.warnings[0].startswith(f"{ROWS * TEACHERS} of {ROWS * TEACHERS} transport")


def test_a_label_space_of_another_geometry_is_refused(make_intake: MakeIntake) -> None:
    method = KNOT(objective="sum", geometry="hybrid")
    assert method.label_geometry == "hybrid"
    with pytest.raises(ValueError, match=r"space\.geometry"):
        method.build_targets(make_intake(answers()), line("ordinal"))


@pytest.mark.parametrize("solver", ["auto", "sinkhorn"])
def test_teachers_too_many_for_memory_lie_in_a_file_and_give_the_same_loss(
    solver: Any, make_intake: MakeIntake, monkeypatch: pytest.MonkeyPatch
) -> None:
    intake, method = (
        make_intake(answers(), SIZES),
        KNOT(objective="sum", weights="confidence", solver=solver),
    )
    held = method.build_targets(intake, line())
    open_file = Mock(wraps=TemporaryFile)
    monkeypatch.setattr(knot, "TemporaryFile", open_file)
    monkeypatch.setattr(knot, "MAX_IN_MEMORY_FLOATS", 0)
    read = method.build_targets(intake, line())
    open_file.assert_called_once()
    for rows in (torch.tensor([0, 1, 2]), torch.tensor([6, 3, 3])):
        z = student()[rows].float()
        assert torch.equal(method.loss(z, held, rows), method.loss(z, read, rows))
