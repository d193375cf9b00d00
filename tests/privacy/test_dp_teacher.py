"""The sensitivity of a teacher's gradient and of validation under DP, and what they estimate."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays
from scipy.special import softmax

from fedkd.calibration.noisy_validation import NUM_PASSES, SAMPLE_NORM, Candidates
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import Texts
from fedkd.errors import ArgumentError, PolicyError
from fedkd.federation.privacy.budget_split import BudgetSplit
from fedkd.federation.privacy.dp_teacher import UNITS, Anchor, Outputs, student_outputs
from fedkd.federation.privacy.people import person_weights
from fedkd.models import parse_model
from fedkd.models.spec import ModelSpec
from fedkd.models.training.trainer import predict_logits
from tests.deploy.reviews import reviews
from tests.errors import raises

RNG = np.random.default_rng(0)
ROWS = TableRows.from_arrays({name: RNG.normal(size=300) for name in "abc"})
TEXTS = Texts([text for text, _ in reviews(300, 0)])
LABELS = RNG.integers(3, size=300)
MODELS = {
    "mlp": ({"model": "mlp", "hidden_sizes": [13, 5]}, ROWS),
    "linear bow": ({"model": "bow"}, TEXTS),
    "bow": ({"model": "bow", "hidden_size": 13}, TEXTS),
}


def hostile_student(name, scale):
    values, samples = MODELS[name]
    model = parse_model(ModelSpec(**values), "student")
    student = model.build(3, seed=0, public_inputs=samples, fit_inputs=samples)
    generator = torch.Generator().manual_seed(0)
    for weight in student.module.parameters():
        weight.data = scale * torch.randn(weight.shape, generator=generator)
    return student, samples


@pytest.mark.parametrize("scale", [0.0, 1.0, 1e6, 1e30, np.inf, np.nan])
@pytest.mark.parametrize("name", MODELS)
def test_removing_a_record_or_person_stays_within_the_sensitivity_for_any_student(name, scale):
    student, samples = hostile_student(name, scale)
    queries = samples[:40]
    anchor = Anchor(student_outputs(student, queries, queries))
    people = np.array(["heavy"] * 50 + [f"p{index // 2}" for index in range(250)])

    def gradient(rows, *, by_person):
        weights = person_weights(list(people[rows]), len(rows)) if by_person else np.ones(len(rows))
        return anchor.gradient(
            student_outputs(student, samples[rows], queries), LABELS[rows], weights
        )

    def change(first, *, by_person):
        whole, rest = (gradient(np.arange(start, 300), by_person=by_person) for start in (0, first))
        return np.linalg.norm(whole - rest) / anchor.noise(1.0).sensitivity

    assert 0 <= change(1, by_person=False) <= 1
    assert 0 < change(50, by_person=True) <= 1
    assert change(1, by_person=True) <= 1
    total = gradient(np.arange(300), by_person=False)
    probs = anchor.teach(total, total_samples=1, total_noise=0.1, index=1)
    assert probs.sum(axis=1) == pytest.approx(1)


@pytest.mark.parametrize("name", MODELS)
def test_outputs_of_a_sample_do_not_depend_on_the_others_in_any_bit(name):
    student, samples = hostile_student(name, 1.0)
    whole = student_outputs(student, samples, samples[:39])
    assert whole.logits == pytest.approx(predict_logits(student, samples), abs=1e-4)
    for start in (1, 298):
        rest = student_outputs(student, samples[start:], samples[:39])
        assert np.array_equal(np.hstack(whole)[start:], np.hstack(rest))


def test_confidently_wrong_record_attains_the_sensitivity():
    anchor = Anchor(Outputs(RNG.normal(size=(20, 4)), np.zeros((20, 3))))
    canary = Outputs(np.full((1, 4), 1e9), np.array([[1e9, 0, 0]]))
    norm = np.linalg.norm(anchor.gradient(canary, np.array([1]), np.ones(1)))
    assert 0.999 < norm / anchor.noise(1.0).sensitivity <= 1


def test_gradient_equals_the_sum_of_per_sample_gradients_from_autograd():
    """Centered features of equal variance are only rescaled, so the norms must agree."""
    features = np.array([[1.0, 0], [-1, 0], [0, 1], [0, -1]])
    logits = np.array([[4.0, 0], [0, 1], [2, 0], [0, 0]])
    labels = np.array([0, 0, 1, 1])
    outputs = Outputs(features, logits)
    expected = torch.zeros(3, 2, dtype=torch.float64)
    for row, logit, label in zip(features, logits, labels, strict=True):
        weight = torch.zeros(3, 2, dtype=torch.float64, requires_grad=True)
        vector = torch.nn.functional.normalize(torch.tensor([0.3, *row]), dim=0)
        torch.log_softmax(torch.tensor(logit) + vector @ weight, dim=0)[label].backward()
        expected += weight.grad / max(weight.grad.norm(), 0.35)
    actual = Anchor(outputs).gradient(outputs, labels, np.ones(4)) / UNITS
    assert actual.T @ actual == pytest.approx((expected.T @ expected).numpy(), abs=1e-4)


def test_teacher_returns_to_the_student_as_the_noise_grows():
    outputs = Outputs(RNG.normal(size=(200, 5)), RNG.normal(size=(200, 3)))
    anchor = Anchor(outputs)
    gradient = anchor.gradient(outputs, LABELS[:200], np.ones(200))
    direction = RNG.normal(size=gradient.shape)

    def departure(noise):
        noisy = gradient + (noise * UNITS * direction).astype(np.int64)
        probs = anchor.teach(noisy, total_samples=200, total_noise=noise, index=1)
        return np.abs(probs - softmax(outputs.logits / 2, axis=1)).mean()

    assert departure(1e5) < departure(1e4) / 5 < departure(1e3) / 25


@settings(max_examples=100, deadline=None, database=None)
@given(
    arrays(float, (5, 3), elements=st.floats(-1e9, 1e9)),
    st.floats(-1e6, 1e6),
    arrays(float, (3, 3), elements=st.floats(-1e6, 1e6)),
    st.integers(0, 2),
)
def test_validation_terms_are_bounded_for_any_student_and_candidates(logits, scale, bias, vertex):
    terms = Candidates(scale, bias, np.eye(3)[vertex]).terms(logits, LABELS[:5])
    assert np.linalg.norm(terms, axis=1).max() <= SAMPLE_NORM + 1e-12


@pytest.mark.parametrize(
    "text",
    [
        None,
        "[1, 2]",
        "[NaN, [[0, 0], [0, 0], [0, 0]], [0, 1]]",
        "[1, [[0, 0], [0, 0], [0, 0]], [-9, 10]]",
        "[1, [[0, 0], [0, 0], [0, 0]], [9, 9]]",
        "[1, [[0, 0]], [0, 1]]",
    ],
)
def test_candidates_that_could_break_the_bound_are_refused(text):
    with raises(ArgumentError, key="candidates"):
        Candidates.from_json(text, 2)


@pytest.mark.parametrize(("scale", "shift"), [(0.6, 0), (1, -2), (1.5, 2)])
def test_validation_restores_the_confidence_and_the_rate_of_a_rare_class(scale, shift):
    rng = np.random.default_rng(0)
    truth = 2 * rng.normal(size=(8000, 3)) + [0, 0, -4]
    labels = (truth + rng.gumbel(size=truth.shape)).argmax(axis=1)
    student = 2.5 * truth + [0, 0, -2]
    first = scale * truth + [0, 0, shift]
    candidates = Candidates.fit(student, first, np.bincount(labels))
    for step in range(1, NUM_PASSES + 1):
        sums = rng.normal(candidates.terms(student, labels).sum(axis=0), 7)
        candidates = candidates.update(
            student, sums, num_samples=8000, noise=7, is_last=step == NUM_PASSES
        )
    probs = softmax(candidates.apply(student), axis=1)
    assert probs[:, 2].sum() / (labels == 2).sum() == pytest.approx(1, abs=0.1)
    assert probs.max(axis=1).mean() == pytest.approx(
        (probs.argmax(axis=1) == labels).mean(), abs=0.03
    )


def test_only_a_request_for_teachers_overrides_a_small_budget_and_none_overrides_a_client():
    assert BudgetSplit.choose(3, 1.0, is_required=False).statistics_share == 1
    forced = BudgetSplit.choose(3, 1.0, is_required=True)
    assert (forced.num_rounds, [w.code for w in forced.warnings()]) == (3, ["noisy_teachers"])
    assert not BudgetSplit.choose(3, 99.0, is_required=False, declining=["a"]).num_rounds
    with raises(PolicyError, key="privacy.allow", value=["a"]):
        BudgetSplit.choose(3, 99.0, is_required=True, declining=["a"])
