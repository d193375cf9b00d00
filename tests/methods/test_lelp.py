"""Targets and losses of LELP, and their relation to vanilla KD."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
import torch
from fedkd.methods.subclass_targets import missing_subclass_warnings
from torch.nn import functional as F

from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.errors import ScenarioError
from fedkd.methods import parse_methods
from fedkd.methods.base import follow_up_queries
from fedkd.methods.kd import KD
from fedkd.methods.lelp import LELP
from fedkd.methods.spec import MethodSpec
from fedkd.methods.subclass_query import follow_up_response
from fedkd.models.output_layout import OutputLayout
from tests.errors import raises

from .follow_ups import write_follow_ups

NUM_SAMPLES, NUM_CLASSES, WIDTH = 60, 2, 16


@pytest.fixture
def space():
    return build_label_space(LabelsConfig(), ("no", "yes"))


@pytest.fixture
def with_follow_ups(make_predictions, space):
    """Return a factory for teacher predictions that include replies to follow-up queries."""

    def make(method: LELP, teachers: int = 2, lost: dict[int, slice] | None = None):
        rng = np.random.default_rng(0)
        predictions = make_predictions(rng.dirichlet(np.ones(NUM_CLASSES), (teachers, NUM_SAMPLES)))
        queries = follow_up_queries(method, predictions, space)
        write_follow_ups(predictions, queries, rng, width=WIDTH, lost=lost)
        return predictions

    return make


def outputs(count: int, seed: int = 1) -> torch.Tensor:
    rng = torch.Generator().manual_seed(seed)
    return torch.randn(NUM_SAMPLES, count, generator=rng, dtype=torch.float64).requires_grad_()


def gradient(loss: torch.Tensor, logits: torch.Tensor) -> torch.Tensor:
    (result,) = torch.autograd.grad(loss, logits)
    return result


@pytest.mark.parametrize("objective", ["joint", "decoupled"])
@pytest.mark.parametrize("temperature", [1.0, 4.0])
def test_lelp_with_one_subclass_equals_vanilla_kd(with_follow_ups, space, objective, temperature):
    method = LELP(num_subclasses=1, objective=objective, temperature=temperature)
    predictions, logits, indices = (
        with_follow_ups(method, 1),
        outputs(NUM_CLASSES),
        torch.arange(NUM_SAMPLES),
    )
    kd = KD(temperature=temperature)
    actual = method.loss(logits, method.build_targets(predictions, space), indices)
    expected = kd.loss(logits, kd.build_targets(predictions, space), indices)
    assert abs(actual - expected).item() < 1e-7
    assert float((gradient(actual, logits) - gradient(expected, logits)).abs().max()) < 1e-7


def test_lelp_joint_and_factorized_losses_match_at_temperature_one(with_follow_ups, space):
    joint = LELP(objective="joint", temperature=1)
    decoupled = LELP(objective="decoupled", temperature=1)
    predictions, logits, indices = (
        with_follow_ups(joint, 1),
        outputs(NUM_CLASSES * 5),
        torch.arange(NUM_SAMPLES),
    )
    first = joint.loss(logits, joint.build_targets(predictions, space), indices)
    second = decoupled.loss(
        logits, replace(decoupled.build_targets(predictions, space), weight=1.0), indices
    )
    assert abs(first - second).item() < 1e-6


def test_lelp_pseudo_subclass_targets_sum_to_class_probabilities(with_follow_ups, space):
    method = LELP(objective="joint")
    targets = method.build_targets(with_follow_ups(method, 1), space)
    result = targets.subclasses.sum(dim=(1, 3))
    assert torch.allclose(result, targets.soft_probs, atol=1e-6)


def test_lelp_loss_matches_reference_class_plus_within_class_terms(with_follow_ups, space):
    """Subclass targets are class probabilities times conditionals, divided by the head count."""
    method = LELP(temperature=3)
    predictions, indices = with_follow_ups(method, 3), torch.arange(NUM_SAMPLES)
    targets = replace(method.build_targets(predictions, space), weight=0.7)
    logits = outputs(3 * NUM_CLASSES * 5)
    heads = logits.reshape(NUM_SAMPLES, 3, NUM_CLASSES, 5)
    soft, fine = targets.soft_probs.double(), targets.subclasses.double()
    label = torch.stack([heads[:, k].logsumexp(dim=2) for k in range(3)]).mean(dim=0)
    expected = -9 * (soft * F.log_softmax(label / 3, dim=1)).sum(dim=1)
    for k in range(3):
        conditional = -(fine[:, k] * F.log_softmax(heads[:, k], dim=2)).sum(dim=2)
        expected = expected + 0.7 * conditional.sum(dim=1)
    result = method.loss(logits, targets, indices)
    assert abs(result - expected.mean()).item() < 1e-6
    assert torch.allclose(targets.layout.class_logits(logits), label)


def test_single_head_class_probabilities_sum_over_lelp_pseudo_subclasses():
    logits = outputs(NUM_CLASSES * 5)
    layout = OutputLayout(1, 5)
    fine = torch.softmax(logits, dim=1).reshape(NUM_SAMPLES, NUM_CLASSES, 5).sum(dim=2)
    assert torch.allclose(torch.softmax(layout.class_logits(logits), dim=1), fine)


@pytest.mark.parametrize(
    "options",
    [
        {"objective": "joint", "beta": 1.0},
        {"objective": "decoupled"},
        {"objective": "joint", "splitter": "learned"},
        {"objective": "joint", "split_at": "server"},
    ],
    ids=str,
)
def test_optimal_lelp_student_predicts_the_ensemble(with_follow_ups, space, options):
    """Class logits must account for the temperature, or the joint objective is off by 0.1."""
    method = LELP(temperature=4, **options)
    targets = method.build_targets(with_follow_ups(method, 1), space)
    best = 4 * targets.subclasses.double().log().flatten(1)
    if method.objective == "decoupled":
        conditional = (targets.subclasses / targets.soft_probs[:, None, :, None]).double().log()
        best = (conditional + targets.probs.double().log()[:, None, :, None]).flatten(1)
    logits, indices = best.requires_grad_(), torch.arange(NUM_SAMPLES)
    assert float(gradient(method.loss(logits, targets, indices), logits).abs().max()) < 1e-7
    student_probs = torch.softmax(targets.layout.class_logits(logits), dim=1)
    assert torch.allclose(student_probs, targets.probs.double(), atol=1e-5)


@pytest.mark.parametrize("temperature", [1.0, 4.0])
def test_lelp_with_learned_pseudo_subclasses_is_tempered_kl(make_predictions, space, temperature):
    """τ² KL(softmax(z/τ) ‖ softmax(f/τ)) for a teacher's logits z (Müller et al. 2020)."""
    method = LELP(splitter="learned", objective="joint", temperature=temperature, beta=2.0)
    teacher = (
        3
        * torch.randn(
            NUM_SAMPLES, NUM_CLASSES, 5, generator=torch.Generator().manual_seed(2)
        ).double()
    )
    fine = torch.softmax(teacher.flatten(1), dim=1).reshape(teacher.shape)
    predictions = make_predictions(fine.sum(dim=2).numpy()[None])
    query = follow_up_queries(method, predictions, space)[0]
    sent = torch.softmax(teacher / 2.0, dim=2).numpy()
    np.save(predictions.folder / predictions.clients[0] / f"{query.name}.npy", sent)
    student, indices = outputs(NUM_CLASSES * 5), torch.arange(NUM_SAMPLES)
    expected = F.cross_entropy(
        student / temperature, torch.softmax(teacher.flatten(1) / temperature, dim=1)
    )
    result = method.loss(student, method.build_targets(predictions, space), indices)
    assert result.item() == pytest.approx(temperature**2 * expected.item(), rel=1e-6)


def test_uniform_lelp_pseudo_subclasses_preserve_vanilla_kd_optimum(with_follow_ups, space):
    method = LELP(objective="joint", beta=1e9, temperature=1)
    predictions, indices = with_follow_ups(method, 1), torch.arange(NUM_SAMPLES)
    query = follow_up_queries(method, predictions, space)[0]
    flat = np.full((NUM_SAMPLES, NUM_CLASSES, 5), 0.2, np.float32)
    np.save(predictions.folder / predictions.clients[0] / f"{query.name}.npy", flat)
    targets = method.build_targets(predictions, space)
    best = (targets.probs.double().log()[:, :, None] + torch.zeros(5)).reshape(NUM_SAMPLES, -1)
    logits = best.clone().requires_grad_()
    assert float(gradient(method.loss(logits, targets, indices), logits).abs().max()) < 1e-7
    student_probs = torch.softmax(targets.layout.class_logits(best), dim=1)
    assert torch.allclose(student_probs, targets.probs.double(), atol=1e-6)


@pytest.mark.parametrize("split_at", ["client", "server"])
def test_lelp_targets_have_one_head_per_teacher_and_tolerate_missing_samples(
    with_follow_ups, space, split_at
):
    method = LELP(split_at=split_at)
    lost = {1: slice(0, 7)}
    for predictions in (with_follow_ups(method, 3), with_follow_ups(method, 3, lost)):
        targets = method.build_targets(predictions, space)
        fine, soft = targets.subclasses, targets.soft_probs
        assert fine.shape == (NUM_SAMPLES, 3, NUM_CLASSES, 5)
        assert targets.layout == OutputLayout(3, 5)
        assert torch.allclose(fine.sum(dim=(1, 3)), soft, atol=1e-5)
        loss = method.loss(outputs(3 * NUM_CLASSES * 5), targets, torch.arange(NUM_SAMPLES))
        assert torch.isfinite(loss)


def test_kd_soft_labels_are_normalized(make_predictions, space):
    predictions = make_predictions(
        np.random.default_rng(0).dirichlet(np.ones(NUM_CLASSES), (3, NUM_SAMPLES))
    )
    probs = KD(temperature=1).build_targets(predictions, space).probs
    assert torch.allclose(probs.sum(dim=1), torch.ones(NUM_SAMPLES), atol=1e-6)


def test_kd_temperature_is_tuned_unless_set():
    assert [m.temperature for m in KD().tuning_candidates] == [1, 2, 4, 8]
    fixed = KD(temperature=3)
    assert fixed.tuning_candidates == (fixed,)
    assert (KD().key, fixed.key) == ("kd", "kd/3")


def test_lelp_within_class_loss_weight_is_confidence_scaled(make_predictions, space):
    """The balanced weight λ is 1 for confident teachers and decreases with their confidence."""
    rng, result = np.random.default_rng(0), []
    conditional = np.eye(5, dtype=np.float32)[rng.integers(5, size=(NUM_SAMPLES, 2))]
    for gap in (0.0, 0.3, 1.0, 40.0):
        logits = gap * np.sign(rng.normal(size=NUM_SAMPLES))
        probs = np.stack([1 / (1 + np.exp(logits)), 1 / (1 + np.exp(-logits))], axis=1)
        predictions, method = make_predictions(probs[None]), LELP()
        query = follow_up_queries(method, predictions, space)[0]
        np.save(predictions.folder / predictions.clients[0] / f"{query.name}.npy", conditional)
        result.append(method.build_targets(predictions, space).weight)
    assert result[0] == pytest.approx(0, abs=1e-6) and result[3] == 1
    assert result[0] < result[1] < result[2] < 1
    # For small gaps, the class term is gap²/8 at any τ and the subclass term is about log 5.
    assert result[1] == pytest.approx(0.3**2 / 8 / np.log(5), rel=0.1)


@pytest.mark.parametrize(
    ("options", "splitters", "losses"),
    [
        ({}, ["pca", "k-means"], [("decoupled", 4), ("joint", 1)]),
        ({"splitter": "random"}, ["random"], [("decoupled", 4), ("joint", 1)]),
        ({"temperature": 3}, ["pca", "k-means"], [("decoupled", 3), ("joint", 3)]),
        ({"objective": "decoupled"}, ["pca", "k-means"], [("decoupled", 4), ("decoupled", 2)]),
        ({"splitter": "pca", "objective": "joint", "temperature": 2}, ["pca"], [("joint", 2)]),
    ],
    ids=str,
)
def test_lelp_tunes_what_is_unset_within_its_declared_releases(options, splitters, losses):
    method = LELP(**options)
    candidates = method.tuning_candidates
    settings = [(m.splitter, m.objective, m.temperature) for m in candidates]
    assert settings == [(splitter, *loss) for splitter in splitters for loss in losses]
    needed = {query for m in candidates for query in m.requirements.follow_ups}
    assert needed == set(method.requirements.follow_ups)
    assert [kind for kind, _ in needed] == ["subclasses"] * len(splitters)


def test_default_kmeans_release_is_only_the_cluster_of_each_sample(make_predictions, space):
    rng = np.random.default_rng(0)
    cluster = np.arange(120) % 3
    embeddings = 10 * np.eye(WIDTH)[cluster] + rng.normal(size=(120, WIDTH))
    predictions = make_predictions(np.full((1, 120, NUM_CLASSES), 0.5))
    (query,) = follow_up_queries(LELP(splitter="k-means", num_subclasses=3), predictions, space)
    response = follow_up_response(query, embeddings, None, "teacher", 0)
    assert set(np.unique(response)) == {0, 1}
    found = response[:, 0].argmax(axis=1)
    np.testing.assert_array_equal(found[:, None] == found, cluster[:, None] == cluster)
    constant = follow_up_response(query, np.ones((120, WIDTH)), None, "teacher", 0)
    assert (constant == [1, 0, 0]).all()


def test_classes_with_too_few_samples_give_one_warning_for_all_teachers():
    reply = np.full((4, 3, 2), 0.5)
    reply[:, [0, 2]] = [1, 0]
    (note,) = missing_subclass_warnings([reply] * 10, ("a", "b", "c"))
    assert (note.code, note.details["classes"]) == ("too_few_subclasses", ["a", "c"])


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"beta": 0}, "beta"),
        ({"temperature": -1}, "temperature"),
        ({"num_subclasses": 0}, "num_subclasses"),
        ({"splitter": "oracle", "split_at": "server"}, "split_at"),
        ({"splitter": "learned", "split_at": "server"}, "split_at"),
        ({"normalize_weights": False}, "normalize_weights"),
    ],
)
def test_rejects_invalid_lelp_settings(options, key):
    with raises(ScenarioError, key=f"method.0.{key}"):
        parse_methods([MethodSpec(name="lelp", **options)])


def test_lelp_oracle_subclasses_require_fine_grained_labels(make_predictions, space):
    method = LELP(splitter="oracle")
    probs = np.eye(2)[np.arange(NUM_SAMPLES) % 2][None] * 0.8 + 0.1
    predictions = make_predictions(probs)
    assert (
        follow_up_queries(method, predictions, space) == () and not method.requirements.follow_ups
    )
    with raises(ScenarioError, key="splitter", value="oracle"):
        method.build_targets(predictions, space)
    labeled = replace(predictions, fine_labels=np.arange(NUM_SAMPLES) % 6)
    fine = method.build_targets(labeled, space).subclasses[:, 0]
    assert fine.shape == (NUM_SAMPLES, 2, 3)
    true_class = fine[torch.arange(NUM_SAMPLES), torch.arange(NUM_SAMPLES) % 2]
    assert torch.equal((true_class > 0).sum(dim=1), torch.ones(NUM_SAMPLES, dtype=torch.int64))
