"""Linear votes on text embeddings: their sensitivity, their budget, and what the server adds."""

from dataclasses import replace

import numpy as np
import pytest
from sklearn.preprocessing import normalize

from fedkd.algorithms import Facts, Record
from fedkd.algorithms.votes import PrivateVotes, describe
from fedkd.data.types.text import Texts
from fedkd.errors import ScenarioError
from fedkd.federation.schedule import Schedule
from fedkd.votes.linear import EmbeddingSpace, calibrated_scale
from tests.errors import raises

FACTS = Facts(4, 100, has_linear_votes=True)
DIM = 64
MEANS = np.eye(DIM)[:4]


def embeddings(size, seed, domain=10):
    """Return unit vectors around four class means and a shared offset, and their classes."""
    labels = np.arange(size) % 4
    noise = np.random.default_rng(seed).normal(0, 0.1, (size, DIM))
    return normalize(MEANS[labels] + np.eye(DIM)[domain] + noise), labels


def estimate(public, declared=400):
    records = (
        Record(Texts(), label, FACTS, embedding=DIM**0.5 * vector)
        for vector, label in zip(*embeddings(400, 0), strict=True)
    )
    terms = list(map(describe, records))
    total = {name: sum(term[name] for term in terms) for name in terms[0]}
    return EmbeddingSpace.estimate(total, public, stddev=3, share=1, num_samples=declared)


@pytest.mark.parametrize("rounds", [1, 5, 12])
def test_unequal_shares_add_up_to_one_budget(rounds):
    schedule = PrivateVotes(rounds=rounds).checked_schedule(FACTS)
    shares = [schedule.statistics_share, *map(schedule.budget_share, schedule)]
    assert shares == pytest.approx([0.05, 0.04, *[0.89 / rounds] * rounds, 0.02])


@pytest.mark.parametrize("weight", [0, -1, np.inf, np.nan])
def test_step_cannot_free_up_budget_with_an_invalid_weight(weight):
    first, *others = PrivateVotes().schedule(FACTS)
    with raises(ScenarioError, code="invalid_schedule"):
        Schedule.of([replace(first, budget_weight=weight), *others], FACTS)


@pytest.mark.parametrize("declared", [400, 4000])
def test_center_is_the_mean_even_if_the_declared_size_is_wrong(declared):
    space = estimate(np.empty((0, DIM)), declared)
    np.testing.assert_allclose(space.center, embeddings(400, 0)[0].mean(axis=0), atol=0.01)
    np.testing.assert_allclose(space.prior, 0.25)


def test_class_names_count_only_as_far_as_the_votes_agree():
    space = estimate(np.empty((0, DIM)))
    inputs, labels = embeddings(400, 0)
    votes = (inputs - space.center).T @ (np.eye(4)[labels] - 0.25) / 400
    right, wrong, codes, equal = (
        space.from_names(names, votes)
        for names in (MEANS, np.roll(MEANS, 1, axis=0), np.eye(DIM)[20:24], np.ones((4, DIM)))
    )
    assert np.mean((inputs @ right).argmax(axis=1) == labels) > 0.99
    assert not (wrong.any() or equal.any())
    assert np.linalg.norm(codes) < 0.05 * np.linalg.norm(right)


def test_few_or_unrelated_public_texts_are_ignored():
    sets = embeddings(300, 1), embeddings(50, 1), embeddings(300, 1, domain=11)
    assert [len(estimate(public).public) for public, _ in sets] == [300, 0, 0]


def test_public_texts_denoise_the_model():
    space = estimate(embeddings(300, 1)[0])
    inputs, labels = embeddings(1000, 2)
    noisy = np.vstack([np.zeros(4), MEANS.T + np.random.default_rng(0).normal(0, 0.45, (DIM, 4))])

    def accuracy(coefficients):
        head = space.head(coefficients)
        return np.mean((inputs @ head["weight"].T + head["bias"]).argmax(axis=1) == labels)

    assert accuracy(np.vstack([noisy[0], space.from_public(noisy)])) > accuracy(noisy) + 0.1


def test_temperature_is_regularized_under_heavy_noise():
    gaps = np.array([-10.0, 0, 10, 20, 30])
    assert calibrated_scale(gaps, error=0) == 0.5
    assert calibrated_scale(gaps, error=10) == pytest.approx(1, abs=0.01)
