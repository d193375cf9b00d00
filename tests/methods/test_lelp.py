"""Targets and losses of LELP, and their relation to vanilla KD."""

import numpy as np
import pytest
import torch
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


@pytest.mark.parametrize("temperature", [1.0, 4.0])
def test_lelp_with_one_subclass_equals_vanilla_kd(with_follow_ups, space, temperature):
    method = LELP(num_subclasses=1, temperature=temperature)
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


def test_lelp_pseudo_subclass_targets_sum_to_class_probabilities(with_follow_ups, space):
    method = LELP()
    targets = method.build_targets(with_follow_ups(method, 1), space)
    result = targets.subclasses.sum(dim=(1, 3))
    assert torch.allclose(result, targets.probs, atol=1e-6)


def test_lelp_loss_is_the_mean_of_the_papers_loss_over_the_teachers(with_follow_ups, space):
    method = LELP(temperature=3, num_subclasses=5)
    predictions = with_follow_ups(method, 3)
    (query,) = follow_up_queries(method, predictions, space)
    targets = method.build_targets(predictions, space)
    logits = outputs(3 * NUM_CLASSES * 5)
    soft = (targets.probs.double().log() / 3).softmax(dim=1)
    expected = 0
    for index, head in enumerate(logits.chunk(3, dim=1)):
        fine = soft[:, :, None] * torch.tensor(predictions.follow_up(index, query.name))
        expected = expected + 9 * F.cross_entropy(head / 3, fine.flatten(1)) / 3
    result = method.loss(logits, targets, torch.arange(NUM_SAMPLES))
    assert result.item() == pytest.approx(expected.item(), rel=1e-6)


def test_single_head_class_probabilities_sum_over_lelp_pseudo_subclasses():
    logits = outputs(NUM_CLASSES * 5)
    layout = OutputLayout(1, 5)
    fine = torch.softmax(logits, dim=1).reshape(NUM_SAMPLES, NUM_CLASSES, 5).sum(dim=2)
    assert torch.allclose(torch.softmax(layout.class_logits(logits), dim=1), fine)


def test_optimal_lelp_student_predicts_the_ensemble(with_follow_ups, space):
    """Class logits must account for the temperature, or they are off by 0.1."""
    method = LELP(temperature=4)
    targets = method.build_targets(with_follow_ups(method, 1), space)
    best = 4 * targets.subclasses.double().log().flatten(1)
    logits, indices = best.requires_grad_(), torch.arange(NUM_SAMPLES)
    assert float(gradient(method.loss(logits, targets, indices), logits).abs().max()) < 1e-7
    student_probs = torch.softmax(targets.layout.class_logits(logits), dim=1)
    assert torch.allclose(student_probs, targets.probs.double(), atol=1e-5)


def test_uniform_lelp_pseudo_subclasses_preserve_vanilla_kd_optimum(with_follow_ups, space):
    method = LELP(num_subclasses=5)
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


def test_lelp_targets_have_one_head_per_teacher_and_tolerate_missing_samples(
    with_follow_ups, space
):
    method = LELP(num_subclasses=5)
    lost = {1: slice(0, 7)}
    for predictions in (with_follow_ups(method, 3), with_follow_ups(method, 3, lost)):
        targets = method.build_targets(predictions, space)
        fine, soft = targets.subclasses, targets.probs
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


@pytest.mark.parametrize(
    ("options", "splitter", "count"),
    [({}, "k-means", 20), ({"splitter": "pca"}, "pca", 5), ({"splitter": "random"}, "random", 20)],
    ids=str,
)
def test_clients_release_one_kind_of_subclass(options, splitter, count):
    ((kind, split),) = LELP(**options).requirements.follow_ups
    assert (kind, split.splitter, split.subclasses) == ("subclasses", splitter, count)


def test_fallback_combines_and_calibrates_the_teachers_as_lelp_was_asked_to():
    shared = {"weights": "uniform", "calibration": "none", "aggregation": {"robust": "median"}}
    _, fallback = LELP(temperature=3, **shared).tuning_candidates
    assert dict(fallback) == dict(KD(**shared))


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


def test_classes_with_too_few_samples_give_one_warning_for_all_teachers(make_predictions):
    method = LELP(num_subclasses=2)
    space = build_label_space(LabelsConfig(), ("a", "b", "c"))
    predictions = make_predictions(np.full((10, 4, 3), 1 / 3))
    (query,) = follow_up_queries(method, predictions, space)
    reply = np.full((4, 3, 2), 0.5)
    reply[:, [0, 2]] = [1, 0]
    for client in predictions.clients:
        np.save(predictions.folder / client / f"{query.name}.npy", reply)
    (note,) = method.build_targets(predictions, space).notes
    assert (note.code, note.details["classes"]) == ("too_few_subclasses", ["a", "c"])


@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"beta": 0}, "beta"),
        ({"temperature": -1}, "temperature"),
        ({"num_subclasses": 0}, "num_subclasses"),
        ({"splitter": "random", "beta": 1}, "beta"),
        ({"normalize_weights": False}, "normalize_weights"),
    ],
)
def test_rejects_invalid_lelp_settings(options, key):
    with raises(ScenarioError, key=f"method.0.{key}"):
        parse_methods([MethodSpec(name="lelp", **options)])
