"""The bootstrap of test rows against the measures themselves and the binomial law."""

from __future__ import annotations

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
from fedkd.metrics.scores import compute_scores

DRAW = np.random.default_rng(0)
TRUTH = DRAW.integers(0, 4, 1500)  # a fifth label occurs in predictions alone
PROBS = DRAW.dirichlet(np.ones(5), 1500) * 0.6 + 0.4 * np.eye(5)[TRUTH]
POINTS = DRAW.normal(size=(5, 2))
COST = np.linalg.norm(POINTS[:, None] - POINTS, axis=2)


def test_equal_weights_give_the_measures_themselves() -> None:
    sampling = BayesianBootstrap(np.full((1500, 2), 0.5, np.float32), TRUTH, COST, POINTS)
    found = {name: values[1] for name, values in sampling.replicate(PROBS).items()}
    assert found == pytest.approx(asdict(compute_scores(PROBS, TRUTH, COST, POINTS)))
    assert "semantic_distance" not in make_bootstrap(TRUTH, COST, None).replicate(PROBS)


def test_errors_are_those_of_sampled_rows_and_pairs_share_theirs() -> None:
    worse = PROBS.copy()
    worse[:15] = np.roll(worse[:15], 1, axis=1)  # one row in a hundred
    predictions = {"knot": worse, "cross-entropy": PROBS, "teacher/a": PROBS}
    errors = compute_bootstrap_errors(
        predictions, ["knot", "cross-entropy"], make_bootstrap(TRUTH, COST, POINTS)
    )
    accuracy = compute_scores(PROBS, TRUTH, COST, POINTS).accuracy
    binomial = 1.96 * np.sqrt(accuracy * (1 - accuracy) / 1500)
    assert errors["teacher/a"][BOOTSTRAP_ERROR]["accuracy"] == pytest.approx(binomial, rel=0.2)
    assert set(errors["teacher/a"][PAIRED_BOOTSTRAP_ERROR].values()) == {0.0}
    assert 0 < errors["knot"][PAIRED_BOOTSTRAP_ERROR]["accuracy"] < 0.7 * binomial


@pytest.mark.parametrize("rows", [1, 24, 300])
def test_no_mistake_among_few_rows_proves_none_among_others(rows: int) -> None:
    truth = np.arange(rows) % 2
    predictions = {"knot": 0.2 + 0.6 * np.eye(2)[truth]}
    errors = compute_bootstrap_errors(
        predictions, ["knot"], make_bootstrap(truth, 1 - np.eye(2), None)
    )
    share = errors["knot"][BOOTSTRAP_ERROR]["accuracy"]
    assert (1 - share) ** rows == pytest.approx(0.05)  # one sample in twenty would show none
    assert ("nll" in errors["knot"][BOOTSTRAP_ERROR]) == (rows > 1)
