"""Robust aggregation: breakdown points, masking and outlier detection."""

from dataclasses import replace

import numpy as np
import pytest

from fedkd._utils.arrays import softmax
from fedkd.aggregation import robust
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import fit_ensemble, mean_predictions
from fedkd.aggregation.robust import (
    AgreementScores,
    compute_agreement_scores,
    leave_one_out_influence,
    weighted_median,
)

RNG = np.random.default_rng(0)
TRUTH = softmax(RNG.normal(size=(300, 4)) * 2)


def teachers(count: int, seed: int = 0, noise: float = 1.0) -> np.ndarray:
    """Return predictions of equally accurate teachers, shape (count, 300, 4)."""
    rng = np.random.default_rng(seed).normal(size=(count, *TRUTH.shape)) * noise
    return softmax(np.log(TRUTH) + rng)


def test_teacher_influence_equals_leave_one_out_total_variation(make_predictions):
    predictions = replace(
        make_predictions(teachers(4)), client_sizes=np.array([4.0, 1.0, 2.0, 1.0])
    )
    influence = leave_one_out_influence(predictions, "size")
    for index, client in enumerate(predictions.clients):
        others = [k for k in range(4) if k != index]
        rest = replace(
            predictions,
            clients=tuple(predictions.clients[k] for k in others),
            client_sizes=predictions.client_sizes[others],
        )
        moved = np.abs(mixture(predictions, "size") - mixture(rest, "size")).sum(axis=1) / 2
        assert influence[index] == pytest.approx(moved.mean(), rel=1e-4), client


def agreement_scores(predictions) -> AgreementScores:
    return compute_agreement_scores(predictions, mean_predictions(predictions))


def test_median_ignores_zero_weight_teachers():
    probs = np.array([[[0.9, 0.1]], [[0.5, 0.5]], [[0.5, 0.5]]])
    present = np.array([[1.0], [0.0], [0.0]])
    np.testing.assert_allclose(weighted_median(present, probs), [[0.9, 0.1]], atol=1e-6)


def test_median_tolerates_attackers_up_to_breakdown_point():
    max_weight = 0.49
    honest, bad = np.tile(TRUTH[:50], (2, 1, 1)), np.tile(np.eye(4)[[3]], (1, 50, 1)) + 1e-6
    probs, honest_weights = (
        np.concatenate([honest, bad]),
        np.array([0.3 * (1 - max_weight), 0.7 * (1 - max_weight)]),
    )

    def max_error(weight: float) -> float:
        weights = np.tile(np.append(honest_weights, weight)[:, None], (1, 50))
        return float(np.abs(weighted_median(weights, probs) - TRUTH[:50]).max())

    assert max_error(max_weight) < 1e-3
    assert max_error(1.2) > 0.1


def test_integer_weights_equal_repeated_teachers_in_any_order():
    probs = teachers(4)[:, :40]
    once = weighted_median(np.tile([[3.0], [1.0], [2.0], [1.0]], (1, 40)), probs)
    repeated = probs[[2, 0, 0, 1, 3, 2, 0]]
    np.testing.assert_allclose(weighted_median(np.ones((7, 40)), repeated), once, atol=1e-6)


def test_equally_accurate_teachers_are_not_outliers(make_predictions):
    for seed in range(8):
        for noise in (0.5, 3.0, 30.0):  # from high to almost no agreement
            assert not agreement_scores(make_predictions(teachers(6, seed, noise))).outliers.any()


@pytest.mark.parametrize("attack", ["constant", "random", "reversed", "collude"])
@pytest.mark.parametrize("skewed", [False, True])
def test_attackers_are_flagged_as_outliers_with_and_without_label_skew(
    attack, skewed, make_predictions
):
    probs = teachers(10)
    if skewed:
        probs = softmax(np.log(probs) + RNG.normal(size=(10, 1, 4)) * 2)
    wrong = np.eye(4)[RNG.integers(4, size=300)]
    probs[:3] = {
        "constant": np.eye(4)[0],
        "random": RNG.dirichlet(np.ones(4), (3, 300)),
        "reversed": probs[:3, :, ::-1],
        "collude": np.where(wrong == np.eye(4)[TRUTH.argmax(axis=1)], 0.25, wrong),
    }[attack]
    assert agreement_scores(make_predictions(probs)).outliers.tolist() == [True] * 3 + [False] * 7


def test_agreement_scores_ignore_masked_predictions(make_predictions):
    probs = teachers(5)
    full = agreement_scores(make_predictions(probs[:, :150]))
    probs[1:, 150:] = 0.25
    present = np.ones((5, 300), bool)
    present[1:, 150:] = False
    part = agreement_scores(replace(make_predictions(probs), mask=present))
    np.testing.assert_allclose(part.agreement, full.agreement, atol=0.03)
    np.testing.assert_allclose(part.distance[1:], full.distance[1:], atol=1e-6)


def test_agreement_excludes_adversarial_teacher(make_predictions):
    probs = teachers(5)
    probs[0] = probs[0, :, ::-1]
    predictions = make_predictions(probs)
    left_out = fit_ensemble(predictions, AggregationConfig(robust="agreement"))
    assert (left_out.trust_weights.tolist(), left_out.robust) == ([0, 1, 1, 1, 1], "none")


def test_precomputed_agreement_scores_are_reused(make_predictions):
    scores = AgreementScores(np.array([0.8, 0.0, 0.8, 0.8]), np.ones(4), 0.01)
    view = fit_ensemble(
        make_predictions(teachers(4)), AggregationConfig(robust="agreement"), scores
    )
    assert view.trust_weights.tolist() == [1, 0, 1, 1]


def test_no_teacher_is_downweighted_with_only_two_teachers(make_predictions):
    probs = teachers(2)
    probs[0] = probs[0, :, ::-1]
    trust = fit_ensemble(
        make_predictions(probs), AggregationConfig(robust="agreement")
    ).trust_weights
    np.testing.assert_allclose(trust, 1)


def test_fully_masked_sample_does_not_change_agreement_scores(make_predictions):
    probs = teachers(4)
    present = np.ones(probs.shape[:2], bool)
    present[:, 7] = False
    with_gap = agreement_scores(replace(make_predictions(probs), mask=present))
    without = agreement_scores(make_predictions(np.delete(probs, 7, axis=1)))
    np.testing.assert_allclose(with_gap.distance, without.distance, atol=1e-6)
    np.testing.assert_allclose(with_gap.agreement, without.agreement, atol=1e-6)


def test_outlier_teachers_are_found_when_compared_with_a_subset(make_predictions, monkeypatch):
    probs = teachers(60, 3, 0.5)
    probs[[7, 30]] = probs[[7, 30], :, ::-1]
    full = agreement_scores(make_predictions(probs))
    monkeypatch.setattr(robust, "MAX_PEERS", 20)
    sampled = agreement_scores(make_predictions(probs))
    assert full.outliers.tolist() == sampled.outliers.tolist()
    assert sorted(np.flatnonzero(sampled.outliers)) == [7, 30]
    assert np.allclose(full.agreement, sampled.agreement, atol=0.1)
