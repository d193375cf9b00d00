"""Robust combination: who has a vote, when each rule breaks, and who is left out."""

from __future__ import annotations

from dataclasses import replace
from typing import get_args

import numpy as np
import pytest
from scipy.optimize import minimize

from fedkd._utils.arrays import softmax
from fedkd.aggregation import robust
from fedkd.aggregation.means import mixture
from fedkd.aggregation.priors import apply_aggregation_config, mean_predictions
from fedkd.aggregation.robust import (
    AgreementScores,
    RobustEstimator,
    compute_agreement_scores,
    leave_one_out_influence,
    robust_aggregate,
)
from fedkd.scenario.aggregation import AggregationConfig

CENTERS = get_args(RobustEstimator)
DRAW = np.random.default_rng(0)
TRUTH = softmax(DRAW.normal(size=(300, 4)) * 2)


def teachers(count: int, seed: int = 0, noise: float = 1.0) -> np.ndarray:
    """Return answers (count, 300, 4) of teachers that are equally good."""
    draw = np.random.default_rng(seed).normal(size=(count, *TRUTH.shape)) * noise
    return softmax(np.log(TRUTH) + draw)


def test_influence_is_what_the_mixture_loses_without_a_teacher(make_intake):
    intake = replace(make_intake(teachers(4)), client_sizes=np.array([4.0, 1.0, 2.0, 1.0]))
    influence = leave_one_out_influence(intake, "size")
    for number, client in enumerate(intake.clients):
        others = [k for k in range(4) if k != number]
        rest = replace(
            intake,
            clients=tuple(intake.clients[k] for k in others),
            client_sizes=intake.client_sizes[others],
        )
        moved = np.abs(mixture(intake, "size") - mixture(rest, "size")).sum(axis=1) / 2
        assert influence[number] == pytest.approx(moved.mean(), rel=1e-4), client


def conformity(intake) -> AgreementScores:
    return compute_agreement_scores(intake, mean_predictions(intake))


@pytest.mark.parametrize("rule", CENTERS)
def test_absent_teachers_have_no_vote(rule):
    probs = np.array([[[0.9, 0.1]], [[0.5, 0.5]], [[0.5, 0.5]]])
    present = np.array([[1.0], [0.0], [0.0]])
    np.testing.assert_allclose(robust_aggregate(rule, present, probs), [[0.9, 0.1]], atol=1e-6)


@pytest.mark.parametrize(("rule", "most"), [*zip(CENTERS, (0.49, 0.2, 0.49), strict=True)])
def test_a_center_breaks_only_where_bad_teachers_have_enough_weight(rule, most):
    honest, bad = np.tile(TRUTH[:50], (2, 1, 1)), np.tile(np.eye(4)[[3]], (1, 50, 1)) + 1e-6
    probs, shares = np.concatenate([honest, bad]), np.array([0.3 * (1 - most), 0.7 * (1 - most)])

    def max_quantization_error(weight: float) -> float:
        weights = np.tile(np.append(shares, weight)[:, None], (1, 50))
        return float(np.abs(robust_aggregate(rule, weights, probs) - TRUTH[:50]).max())

    assert max_quantization_error(most) < 1e-3
    assert max_quantization_error(1.2) > 0.1


@pytest.mark.parametrize("rule", CENTERS)
def test_weights_are_repetitions_and_order_does_not_matter(rule):
    probs = teachers(4)[:, :40]
    once = robust_aggregate(rule, np.tile([[3.0], [1.0], [2.0], [1.0]], (1, 40)), probs)
    repeated = probs[[2, 0, 0, 1, 3, 2, 0]]
    np.testing.assert_allclose(
        robust_aggregate(rule, np.ones((7, 40)), repeated),
        once,
        atol=2e-3 if "geo" in rule else 1e-6,
    )


def test_geometric_median_has_the_least_mean_distance_up_to_its_tolerance():
    probs, weights = teachers(5)[:, :12], np.tile([[1.0], [2.0], [1.0], [1.0], [1.5]], (1, 12))
    center = robust_aggregate("geometric-median", weights, probs)
    for row in range(12):

        def distance(point, row=row):
            return weights[:, row] / 6.5 @ np.linalg.norm(probs[:, row] - point, axis=1)

        least = minimize(distance, probs[:, row].mean(axis=0), method="Nelder-Mead", tol=1e-9)
        assert least.fun - 1e-6 <= distance(center[row]) <= least.fun + 1e-3


def test_teachers_that_are_alike_are_no_outsiders(make_intake):
    for seed in range(8):
        for noise in (0.5, 3.0, 30.0):  # from clear answers to nearly none in common
            assert not conformity(make_intake(teachers(6, seed, noise))).outliers.any()


@pytest.mark.parametrize("attack", ["constant", "random", "reversed", "collude"])
@pytest.mark.parametrize("skewed", [False, True])
def test_three_of_ten_that_attack_are_outsiders_even_among_skewed_clients(
    attack, skewed, make_intake
):
    probs = teachers(10)
    if skewed:  # everybody else leans on some labels
        probs = softmax(np.log(probs) + DRAW.normal(size=(10, 1, 4)) * 2)
    wrong = np.eye(4)[DRAW.integers(4, size=300)]
    probs[:3] = {
        "constant": np.eye(4)[0],
        "random": DRAW.dirichlet(np.ones(4), (3, 300)),
        "reversed": probs[:3, :, ::-1],
        "collude": np.where(wrong == np.eye(4)[TRUTH.argmax(axis=1)], 0.25, wrong),
    }[attack]
    assert conformity(make_intake(probs)).outliers.tolist() == [True] * 3 + [False] * 7


def test_rows_that_a_teacher_did_not_answer_are_not_held_against_it(make_intake):
    probs = teachers(5)
    whole = conformity(make_intake(probs[:, :150]))
    probs[1:, 150:] = 0.25
    present = np.ones((5, 300), bool)
    present[1:, 150:] = False
    part = conformity(replace(make_intake(probs), mask=present))
    np.testing.assert_allclose(part.agreement, whole.agreement, atol=0.03)
    np.testing.assert_allclose(part.distance[1:], whole.distance[1:], atol=1e-6)


def test_trust_of_whole_teachers_serves_every_method(make_intake):
    probs = teachers(5)
    probs[0] = probs[0, :, ::-1]
    intake = make_intake(probs)
    left_out = apply_aggregation_config(intake, AggregationConfig(robust="agreement"))
    assert (left_out.trust_weights.tolist(), left_out.robust) == ([0, 1, 1, 1, 1], "none")
    weighed = apply_aggregation_config(intake, AggregationConfig(robust="expguard")).trust_weights
    assert weighed[0] < 0.2
    assert weighed[1:].min() > 0.7


def test_teachers_that_were_compared_already_are_not_compared_again(make_intake):
    known = AgreementScores(np.array([0.8, 0.0, 0.8, 0.8]), np.ones(4), 0.01)
    view = apply_aggregation_config(
        make_intake(teachers(4)), AggregationConfig(robust="agreement"), known
    )
    assert view.trust_weights.tolist() == [1, 0, 1, 1]


@pytest.mark.parametrize("rule", ["agreement", "expguard"])
def test_of_two_teachers_neither_is_left_out(rule, make_intake):
    probs = teachers(2)
    probs[0] = probs[0, :, ::-1]
    trust = apply_aggregation_config(
        make_intake(probs), AggregationConfig(robust=rule)
    ).trust_weights
    np.testing.assert_allclose(trust, 1)


def test_a_row_that_nobody_answered_changes_no_comparison(make_intake):
    probs = teachers(4)
    present = np.ones(probs.shape[:2], bool)
    present[:, 7] = False
    with_gap = conformity(replace(make_intake(probs), mask=present))
    without = conformity(make_intake(np.delete(probs, 7, axis=1)))
    np.testing.assert_allclose(with_gap.distance, without.distance, atol=1e-6)
    np.testing.assert_allclose(with_gap.agreement, without.agreement, atol=1e-6)


def test_among_very_many_teachers_a_sample_tells_who_is_an_outsider(make_intake, monkeypatch):
    probs = teachers(60, 3, 0.5)
    probs[[7, 30]] = probs[[7, 30], :, ::-1]
    whole = conformity(make_intake(probs))
    monkeypatch.setattr(robust, "MAX_PEERS", 20)
    sampled = conformity(make_intake(probs))
    assert whole.outliers.tolist() == sampled.outliers.tolist()
    assert sorted(np.flatnonzero(sampled.outliers)) == [7, 30]
    assert np.allclose(whole.agreement, sampled.agreement, atol=0.1)
