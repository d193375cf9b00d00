"""What each client learns from: mixtures of the teachers."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.aggregation.personalized import knowledge_coefficients, mean_agreement, mix_predictions


@pytest.fixture
def answers():
    """Two pairs of teachers that answer alike, (4, 300, 5)."""
    draw = np.random.default_rng(0)
    pairs = draw.dirichlet(np.full(5, 0.3), (2, 300))[[0, 0, 1, 1]]
    return 0.9 * pairs + 0.1 * draw.dirichlet(np.ones(5), (4, 300))


def objective(weights, answers, uniformity):
    mixed = np.einsum("kj,jnc->knc", weights, answers)
    divergence = (mixed * np.log(mixed / answers)).sum(axis=2).mean(axis=1).sum()
    return divergence + uniformity * ((weights - 1 / len(answers)) ** 2).sum()


def test_learned_weights_favor_similar_teachers(answers):
    weights = knowledge_coefficients(answers, 0.1)
    np.testing.assert_allclose(weights.sum(axis=1), 1)
    assert (weights[:2, :2].sum(axis=1) > 0.9).all()
    assert (weights[2:, 2:].sum(axis=1) > 0.9).all()


def test_learned_weights_are_the_least_of_their_objective(answers):
    weights = knowledge_coefficients(answers, 0.7)
    best, draw = objective(weights, answers, 0.7), np.random.default_rng(1)
    for share in (0.3, 0.01):
        others = (1 - share) * weights + share * draw.dirichlet(np.ones(4), (50, 4))
        assert all(objective(other, answers, 0.7) > best for other in others)
    np.testing.assert_allclose(knowledge_coefficients(answers, 1e3), 1 / 4, atol=1e-2)


def test_a_mixture_is_that_of_those_who_answered(answers, make_intake):
    intake = make_intake(answers)
    weights = np.array([0.5, 0.5, 0.0, 0.0])
    np.testing.assert_allclose(
        mix_predictions(intake, weights), answers[:2].mean(axis=0), atol=1e-5
    )


def test_agreement_is_one_where_all_say_the_same(answers, make_intake):
    assert mean_agreement(make_intake(answers[[0, 0, 0]])) == 1
    assert mean_agreement(make_intake(answers)) < 0.9
