"""Personalized per-client mixtures of teacher predictions (KT-pFL)."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.aggregation.personalized import knowledge_coefficients, mean_agreement, mix_predictions


@pytest.fixture
def probs():
    """Predictions of two pairs of similar teachers, shape (4, 300, 5)."""
    rng = np.random.default_rng(0)
    pairs = rng.dirichlet(np.full(5, 0.3), (2, 300))[[0, 0, 1, 1]]
    return 0.9 * pairs + 0.1 * rng.dirichlet(np.ones(5), (4, 300))


def objective(weights, probs, uniformity):
    mixed = np.einsum("kj,jnc->knc", weights, probs)
    divergence = (mixed * np.log(mixed / probs)).sum(axis=2).mean(axis=1).sum()
    return divergence + uniformity * ((weights - 1 / len(probs)) ** 2).sum()


def test_personalized_aggregation_weights_favor_similar_teachers(probs):
    weights = knowledge_coefficients(probs, 0.1)
    np.testing.assert_allclose(weights.sum(axis=1), 1)
    assert (weights[:2, :2].sum(axis=1) > 0.9).all()
    assert (weights[2:, 2:].sum(axis=1) > 0.9).all()


def test_learned_teacher_weights_minimize_the_objective(probs):
    weights = knowledge_coefficients(probs, 0.7)
    best, rng = objective(weights, probs, 0.7), np.random.default_rng(1)
    for weight in (0.3, 0.01):
        others = (1 - weight) * weights + weight * rng.dirichlet(np.ones(4), (50, 4))
        assert all(objective(other, probs, 0.7) > best for other in others)
    np.testing.assert_allclose(knowledge_coefficients(probs, 1e3), 1 / 4, atol=1e-2)


def test_mix_predictions_computes_weighted_mean(probs, make_predictions):
    predictions = make_predictions(probs)
    weights = np.array([0.5, 0.5, 0.0, 0.0])
    np.testing.assert_allclose(
        mix_predictions(predictions, weights), probs[:2].mean(axis=0), atol=1e-5
    )


def test_mean_agreement_is_one_for_identical_teachers(probs, make_predictions):
    assert mean_agreement(make_predictions(probs[[0, 0, 0]])) == 1
    assert mean_agreement(make_predictions(probs)) < 0.9


def test_mean_agreement_skips_ignored_samples(make_predictions):
    predictions = make_predictions(np.eye(2)[[[0, 1], [0, 1], [0, 0]]])
    assert mean_agreement(predictions) == pytest.approx(5 / 6)
    assert mean_agreement(predictions, range(1, 2)) == 1
