"""Bayesian bootstrap over test samples."""

from dataclasses import asdict

import numpy as np
import pytest

from fedkd.metrics.bootstrap import (
    BOOTSTRAP_ERROR,
    PAIRED_BOOTSTRAP_ERROR,
    BayesianBootstrap,
    compute_bootstrap_errors,
    make_bootstrap,
)
from fedkd.metrics.risk import compute_risk_scores
from fedkd.metrics.scores import compute_scores

RNG = np.random.default_rng(0)
TRUTH = RNG.integers(0, 4, 1500)  # the fifth class occurs only in predictions
PROBS = RNG.dirichlet(np.ones(5), 1500) * 0.6 + 0.4 * np.eye(5)[TRUTH]
POINTS = RNG.normal(size=(5, 2))
COST = np.linalg.norm(POINTS[:, None] - POINTS, axis=2)


def test_uniform_bootstrap_weights_reproduce_the_metrics() -> None:
    bootstrap = BayesianBootstrap(np.full((1500, 2), 0.5, np.float32), TRUTH, COST, POINTS)
    result = {name: values[1] for name, values in bootstrap.replicate(PROBS).items()}
    risk = compute_risk_scores(PROBS, TRUTH)
    expected = {"balanced_accuracy": risk.balanced_accuracy, "brier": risk.brier}
    assert result == pytest.approx(asdict(compute_scores(PROBS, TRUTH, COST, POINTS)) | expected)
    assert "semantic_distance" not in make_bootstrap(TRUTH, COST, None).replicate(PROBS)


def test_bootstrap_error_matches_binomial_and_pairing_reduces_it() -> None:
    worse = PROBS.copy()
    worse[:15] = np.roll(worse[:15], 1, axis=1)  # 1% of the samples
    predictions = {"knot": worse, "cross-entropy": PROBS, "teacher/a": PROBS}
    errors = compute_bootstrap_errors(
        predictions, ["knot", "cross-entropy"], make_bootstrap(TRUTH, COST, POINTS)
    )
    accuracy = compute_scores(PROBS, TRUTH, COST, POINTS).accuracy
    binomial = 1.96 * np.sqrt(accuracy * (1 - accuracy) / 1500)
    assert errors["teacher/a"][BOOTSTRAP_ERROR]["accuracy"] == pytest.approx(binomial, rel=0.2)
    assert set(errors["teacher/a"][PAIRED_BOOTSTRAP_ERROR].values()) == {0.0}
    assert 0 < errors["knot"][PAIRED_BOOTSTRAP_ERROR]["accuracy"] < 0.7 * binomial


@pytest.mark.parametrize("num_samples", [1, 24, 300])
def test_perfect_accuracy_has_nonzero_error_bound(num_samples: int) -> None:
    truth = np.arange(num_samples) % 2
    predictions = {"knot": 0.2 + 0.6 * np.eye(2)[truth]}
    errors = compute_bootstrap_errors(
        predictions, ["knot"], make_bootstrap(truth, 1 - np.eye(2), None)
    )
    bound = errors["knot"][BOOTSTRAP_ERROR]["accuracy"]
    assert (1 - bound) ** num_samples == pytest.approx(0.05)  # one-sided 95% Clopper-Pearson bound
    assert ("nll" in errors["knot"][BOOTSTRAP_ERROR]) == (num_samples > 1)
