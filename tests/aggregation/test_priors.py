"""Prior correction and limits on a client's share: the laws of targets."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from fedkd.aggregation.priors import (
    MAX_ACCURACY_DROP,
    MIN_STRENGTH_STEP,
    apply_aggregation_config,
    apply_same_aggregation,
    cap_client_sizes,
    mean_predictions,
    prior_correction_factors,
    tune_prior_strength,
)
from fedkd.methods.baselines import CrossEntropy
from fedkd.scenario.aggregation import AggregationConfig
from fedkd.scenario.config import LabelsConfig
from fedkd.transport.ground_cost import LabelSpace, build_label_space

CORRECTED = AggregationConfig(prior_correction="mean-prediction", prior_strength=1.0)
SPACE: LabelSpace = build_label_space(LabelsConfig(), ("a", "b", "c"))


def answers(teachers: int = 3, rows: int = 400, labels: int = 3) -> np.ndarray:
    draw = np.random.default_rng(0)
    return draw.dirichlet([4.0, 1.0, 0.5][:labels], (teachers, rows))


def mixture(intake, combination):
    return (
        CrossEntropy()
        .build_targets(apply_aggregation_config(intake, combination), SPACE)
        .probs.numpy()
    )


def test_strength_zero_gives_equal_bits(make_intake) -> None:
    intake = make_intake(answers())
    without, zero = AggregationConfig(prior_correction="none"), AggregationConfig(prior_strength=0)
    assert (mixture(intake, zero) == mixture(intake, without)).all()


def test_correction_commutes_with_permuting_labels_and_clients(make_intake) -> None:
    probs = answers()
    before = mixture(make_intake(probs), CORRECTED)
    order = [2, 0, 1]
    np.testing.assert_allclose(
        mixture(make_intake(probs[:, :, order]), CORRECTED), before[:, order], atol=1e-6
    )
    np.testing.assert_allclose(mixture(make_intake(probs[order]), CORRECTED), before, atol=1e-6)


def test_a_teacher_that_answers_its_prior_is_uniform_and_changes_no_favourite(make_intake) -> None:
    probs = answers()
    constant = np.broadcast_to([0.8, 0.15, 0.05], (1, *probs.shape[1:]))
    alone = mixture(make_intake(constant), CORRECTED)
    np.testing.assert_allclose(alone, 1 / 3, atol=1e-2)  # smoothed by one row
    with_it = mixture(make_intake(np.concatenate([probs, constant])), CORRECTED)
    without = mixture(make_intake(probs), CORRECTED)
    top = np.sort(without, axis=1)
    clear = top[:, -1] - top[:, -2] > 2e-2
    assert (with_it.argmax(axis=1) == without.argmax(axis=1))[clear].all()


def test_other_answers_are_combined_with_the_priors_of_the_transfer_set(make_intake) -> None:
    probs, other = answers(rows=300), answers(rows=50)[:, ::-1]
    combined = apply_aggregation_config(
        make_intake(probs, sizes=np.array([5.0, 2.0, 1.0])), CORRECTED
    )
    alike = apply_same_aggregation(make_intake(other), combined)
    assert alike is not None
    ensemble = CrossEntropy().ensemble(alike, SPACE)
    corrected = other * combined.prior_factors[:, None]
    corrected /= corrected.sum(axis=2, keepdims=True)
    right = np.average(corrected, axis=0, weights=[5, 2, 1])
    np.testing.assert_allclose(ensemble, right, atol=1e-5)
    assert apply_same_aggregation(make_intake(other[:2]), combined) is None


def test_ensemble_of_a_method_that_asks_for_more_is_unknown(make_intake) -> None:
    class Curious(CrossEntropy):
        def follow_up_queries(self, predictions, space):
            return (None,)

    assert Curious().ensemble(make_intake(answers()), SPACE) is None


def test_a_teacher_with_a_little_less_than_one_answer_of_a_label_counts_as_with_one() -> None:
    rare = np.geomspace(1e-6, 0.5, 4000)
    gains = prior_correction_factors(np.stack([1 - rare, rare], axis=1), 1.0, num_samples=1000)
    assert (np.diff(gains[:, 1]) <= 0).all()  # the rarer, the more
    assert (gains[:-1, 1] / gains[1:, 1] < 1.01).all()  # and nowhere at once
    answered = rare >= 1e-3
    np.testing.assert_allclose(gains[answered, 1], 1002 / (1000 * rare[answered] + 1))


def test_a_client_of_one_label_outvotes_nobody(make_intake) -> None:
    """It says that label of every text, and is larger than those who tell two labels apart."""
    draw = np.random.default_rng(0)
    truth = draw.integers(2, size=2000)
    able = 0.5 + np.where(truth == 1, 1, -1) * draw.uniform(0, 0.5, 2000)
    sure = 4e-4 * draw.uniform(0.8, 1.2, 2000)  # less than one answer in all
    probs = np.stack([np.stack([1 - p, p], axis=1) for p in (able, able, sure)])
    targets = mixture(make_intake(probs, sizes=np.array([1.0, 1.0, 2.0])), CORRECTED)
    assert (targets.argmax(axis=1) == truth).mean() > 0.75


def expected_loss(probs: np.ndarray, priors: np.ndarray, strength: float) -> float:
    """What a correction costs by the teachers' own account, once they share a prior."""

    def mix(gains: np.ndarray) -> np.ndarray:
        answers = probs * gains[:, None]
        return (answers / answers.sum(axis=2, keepdims=True)).mean(axis=0)

    rows = probs.shape[1]
    judge = mix(prior_correction_factors(priors, 1.0, rows) * priors.mean(axis=0))
    without, corrected = (
        mix(prior_correction_factors(priors, e, rows)).argmax(axis=1) for e in (0.0, strength)
    )
    return float((judge[np.arange(rows), without] - judge[np.arange(rows), corrected]).mean())


def test_tuned_strength_is_the_largest_that_should_cost_no_accuracy(make_intake) -> None:
    probs = answers()
    intake = make_intake(probs)
    priors = mean_predictions(intake)
    strength = tune_prior_strength(intake, priors)
    assert 0 < strength < 1
    assert apply_aggregation_config(intake, AggregationConfig()).prior_strength == strength
    assert expected_loss(probs, priors, strength) <= MAX_ACCURACY_DROP
    assert expected_loss(probs, priors, strength + MIN_STRENGTH_STEP) > MAX_ACCURACY_DROP
    mirrored = make_intake(probs[::-1, :, ::-1])
    assert tune_prior_strength(mirrored, priors[::-1, ::-1]) == strength


def test_tuned_strength_is_one_where_no_label_is_rare(make_intake) -> None:
    probs = answers()
    balanced = np.concatenate([np.roll(probs, shift, axis=2) for shift in range(3)], axis=1)
    intake = make_intake(balanced)
    assert tune_prior_strength(intake, mean_predictions(intake)) == 1


@pytest.mark.parametrize(
    ("sizes", "most", "right"),
    [
        ([1, 1, 2], 0.5, [1, 1, 2]),
        ([1e9, 1, 1], 0.5, [0.5, 0.25, 0.25]),
        ([8, 8, 3, 1], 0.3, [0.3, 0.3, 0.3, 0.1]),
        ([5, 1], 0.1, [0.5, 0.5]),
        ([7, 0, 0], 0.5, [0.5, 0.25, 0.25]),
    ],
)
def test_no_client_weighs_more_than_its_share(sizes, most, right) -> None:
    limited = cap_client_sizes(np.array(sizes, float), most)
    np.testing.assert_allclose(limited / limited.sum(), np.array(right) / np.sum(right), atol=1e-6)


def test_a_client_counts_where_rows_look_like_its_own(make_intake) -> None:
    probs = answers(teachers=2, rows=4)
    ratios = np.array([[2.0, 2, 0, 0], [0, 30, 30, 0]])  # the second one boasts
    intake = replace(make_intake(probs), density_ratios=ratios)
    targets = mixture(intake, AggregationConfig(prior_correction="none", abstain="density-ratio"))
    np.testing.assert_allclose(targets[0], probs[0, 0], atol=1e-5)
    np.testing.assert_allclose(targets[2], probs[1, 2], atol=1e-5)
    np.testing.assert_allclose(targets[[1, 3]], probs.mean(axis=0)[[1, 3]], atol=1e-5)
