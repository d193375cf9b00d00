"""Teachers whose classes differ."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.special import softmax

from fedkd.aggregation.chunks import read_teacher
from fedkd.aggregation.class_sets import classes_in_sum, find_answered_classes
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import AddedTeacher, ArrayEnsemble
from fedkd.aggregation.means import geometric_mean, mixture
from fedkd.aggregation.priors import fit_ensemble
from fedkd.federation.privacy.secure_aggregation.fixed_point import coverage_column, read_coverage
from fedkd.pipeline.targets import check_class_sets

UNCORRECTED = AggregationConfig(prior_correction="none")
OWN = [[0, 1, 2], [0, 1, 3], [0, 1, 4]]


def posterior(seed, prior=(1, 1, 1, 1, 1), signal=3.0, size=600):
    """Draw labels, and return them with their exact posterior."""
    rng = np.random.default_rng(seed)
    prior = np.array(prior) / sum(prior)
    labels = rng.choice(len(prior), size, p=prior)
    features = signal * np.eye(len(prior))[labels] + rng.normal(size=(size, len(prior)))
    return labels, softmax(signal * features / 3 + np.log(prior + 0.02), axis=1)


def teachers(probs, sets, sizes=None):
    coverage = np.array([np.isin(range(probs.shape[1]), own) for own in sets], float)
    own = probs[:, None] * coverage
    sizes = np.ones(len(sets)) if sizes is None else sizes
    own /= own.sum(axis=2, keepdims=True)
    return ArrayEnsemble(*probs.shape, sizes, coverage=coverage, probs=own)


@pytest.mark.parametrize("seed", range(8))
def test_consistent_teachers_give_the_posterior_for_any_connected_classes(seed):
    rng = np.random.default_rng(seed)
    _, probs = posterior(seed, rng.uniform(0.5, 2, 5), signal=rng.uniform(1, 2))
    order = rng.permutation(5)
    sets = [order[:3], order[2:], rng.choice(5, 3, replace=False)]
    view = fit_ensemble(teachers(probs, sets, rng.uniform(1, 2, 3)), UNCORRECTED)
    for merged in (mixture(view), geometric_mean(view), mixture(view, "norm")):
        assert np.abs(merged - probs).mean() < 0.01


def test_equal_classes_change_nothing_even_if_all_lack_one():
    _, probs = posterior(0)
    declared = teachers(probs, [[0, 1, 2, 3]] * 2)
    results = (
        fit_ensemble(e, AggregationConfig()) for e in (declared, replace(declared, coverage=None))
    )
    np.testing.assert_array_equal(*map(mixture, results))


def test_probability_on_a_class_that_a_teacher_lacks_has_no_effect():
    exact = teachers(posterior(0)[1], OWN)
    spread = replace(exact, probs=0.8 * exact.probs + 0.1 * (1 - exact.coverage))
    results = (mixture(fit_ensemble(each, UNCORRECTED)) for each in (exact, spread))
    np.testing.assert_allclose(*results, atol=1e-4)


def test_teacher_keeps_its_odds_among_its_own_classes():
    ensemble = teachers(posterior(0)[1], OWN)
    ensemble.probs[:, 0, :3] = [0.2, 0.3, 0.5]
    completed = read_teacher(fit_ensemble(ensemble, UNCORRECTED), 0, slice(0, 600))
    np.testing.assert_allclose(completed[:, 0] / completed[:, 1], 2 / 3, rtol=0.05)


@pytest.mark.parametrize("robust", ["none", "median"])
def test_teacher_that_always_answers_its_own_class_does_not_take_over(robust):
    labels, probs = posterior(1)
    ensemble = teachers(probs, OWN)
    ensemble.probs[:, 2] = 0.02 * ensemble.probs[:, 2] + 0.98 * np.eye(5)[4]
    predicted = mixture(fit_ensemble(ensemble, AggregationConfig(robust=robust))).argmax(axis=1)
    assert (predicted == labels)[labels < 4].mean() > 0.85


def test_teachers_of_skewed_classes_do_not_add_up_their_biases():
    labels, probs = posterior(6, signal=2)
    ensemble = teachers(probs, [[0, 1, 2], [1, 2, 3], [2, 3, 4], [3, 4, 0], [4, 0, 1]])
    ensemble.probs[:] *= 1 + 19 * np.eye(5)
    ensemble.probs[:, :2, 2] /= 10
    ensemble.probs[:] /= ensemble.probs.sum(axis=2, keepdims=True)
    merged = mixture(fit_ensemble(ensemble, UNCORRECTED))
    hits = [(p.argmax(axis=1) == labels).mean() for p in (merged, probs)]
    assert hits[0] > hits[1] - 0.03


@pytest.mark.parametrize(
    ("mean", "has_class", "expected"),
    [
        ([0.6, 0.4, 0], [1, 1, 0], [1, 1, 0]),
        ([0.95, 0.05, 0], [1, 1, 0], [1, 1, 0.5]),
        ([1, 0, 0], [1, 0, 0], [1, 1, 1]),
    ],
)
def test_skewed_teacher_partly_covers_all_classes_in_a_sum(mean, has_class, expected):
    coverage = classes_in_sum(np.array(mean), np.array(has_class, bool), np.full(3, -1))
    assert coverage.tolist() == expected


def test_output_that_a_teacher_never_uses_is_not_one_of_its_classes():
    _, probs = posterior(0)
    wide = np.column_stack([0.96 * probs, np.full((600, 2), 0.02), np.zeros(600)])
    wide[:50] = 0
    assert find_answered_classes(wide).tolist() == [True] * 5 + [False] * 3


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("fraction", [0.7, 0.9])
def test_teacher_that_mostly_answers_its_own_class_takes_no_other_samples(fraction, masked):
    labels, probs = posterior(1, (1,) * 8, signal=4)
    ensemble = teachers(probs, [[0, 1, 2, 3, 4 + site] for site in range(4)])
    rows = np.random.default_rng(0).random(600) < fraction
    ensemble.probs[rows, 3] = 0.02 * ensemble.probs[rows, 3] + 0.98 * np.eye(8)[7]
    if masked:
        pairs = zip(ensemble.probs.mean(axis=0), ensemble.coverage > 0, strict=True)
        coverage = np.mean([classes_in_sum(*pair, np.full(8, -1)) for pair in pairs], axis=0)
        summed = ensemble.probs.mean(axis=1, keepdims=True)
        ensemble = ArrayEnsemble(600, 8, np.ones(1), coverage=coverage[None], probs=summed)
    view = fit_ensemble(ensemble, AggregationConfig())
    assert (mixture(view).argmax(axis=1) == labels)[labels < 7].mean() > 0.9
    found = {n.code: n.details for n in check_class_sets(view, "abcdefgh")}
    assert masked or found["contradicting_teacher"] == {"teacher": "3", "classes": ["h"]}


def test_class_that_dominates_a_hard_task_keeps_its_frequency():
    _, probs = posterior(2, (1, 1, 1, 1, 12), signal=1.5)
    merged = mixture(fit_ensemble(teachers(probs, OWN), UNCORRECTED))
    assert merged[:, 4].mean() == pytest.approx(probs[:, 4].mean(), abs=0.03)


def test_sum_with_its_coverage_keeps_the_classes_of_single_teachers():
    labels, probs = posterior(3)
    ensemble = teachers(probs, OWN)
    columns = (coverage_column(row, range(7, 20), 1 / 3) for row in ensemble.coverage)
    coverage = read_coverage(sum(columns), 7, 5)
    np.testing.assert_allclose(coverage, [1, 1, 1 / 3, 1 / 3, 1 / 3])
    summed = ArrayEnsemble(600, 5, np.ones(1), probs=ensemble.probs.mean(axis=1, keepdims=True))
    merged = mixture(fit_ensemble(replace(summed, coverage=coverage[None]), UNCORRECTED))
    recalls = [(p.argmax(axis=1) == labels)[labels > 1].mean() for p in (merged, mixture(summed))]
    assert recalls[0] > 0.85 > recalls[1] + 0.2


def test_parent_speaks_for_the_classes_that_no_teacher_has():
    _, probs = posterior(4, signal=1.5)
    parent = teachers(probs, [[0, 1, 2, 3]])
    earlier = AddedTeacher("parent", parent.probs[:, 0], 1, classes=parent.coverage[0] == 1)
    view = fit_ensemble(teachers(probs, [[2, 3, 4]]), UNCORRECTED, parent=earlier)
    assert view.num_teachers == 1 and np.abs(mixture(view) - probs).mean() < 0.01


@pytest.mark.parametrize(
    ("prior", "sets", "expected"),
    [
        ((1, 1, 1, 1, 1), OWN, {}),
        ((1, 1, 1, 1, 0), OWN, {"few_public_samples": {"classes": ["e"]}}),
        ((1, 1, 1, 1, 1), [[0, 1], [2, 3, 4]], {"unconnected_teachers": {}}),
    ],
)
def test_what_the_probabilities_cannot_settle_is_named(prior, sets, expected):
    view = fit_ensemble(teachers(posterior(5, prior)[1], sets), UNCORRECTED)
    assert {n.code: n.details for n in check_class_sets(view, "abcde")} == expected


@pytest.mark.filterwarnings("error")
def test_any_teachers_merge_into_distributions():
    for seed in range(300):
        rng = np.random.default_rng(seed)
        size, count, width = rng.choice([1, 3, 40]), rng.integers(1, 5), rng.integers(2, 8)
        has_class = rng.random((count, width)) < 0.6
        has_class[np.arange(count), rng.integers(width, size=count)] = True
        logits = rng.choice([0, 2, 100]) * rng.normal(size=(size, count, width))
        probs = softmax(np.where(has_class, logits, -np.inf), axis=2)
        coverage = np.array([find_answered_classes(own) for own in probs.swapaxes(0, 1)], float)
        nesting = np.where(rng.random((count, width)) < 0.3, rng.integers(width + 1), -1)
        mask = rng.random((count, size)) < 0.8
        mask[0] = mask[:, 0] = True  # Each sample has an answer, and each teacher gives one.
        ensemble = ArrayEnsemble(
            size,
            width,
            rng.uniform(1, 9, count),
            coverage=coverage * (rng.uniform(0.1, 1, width) if seed % 5 == 0 else 1),
            nesting=nesting if seed % 5 == 1 else None,
            mask=mask if seed % 3 == 0 else None,
            probs=probs,
        )
        earlier = AddedTeacher("parent", rng.dirichlet(np.ones(width), size), 3)
        view = fit_ensemble(ensemble, AggregationConfig(), parent=None if seed % 4 else earlier)
        np.testing.assert_allclose(mixture(view).sum(axis=1), 1, atol=1e-4, err_msg=str(seed))
        list(check_class_sets(view, "abcdefgh"[:width]))
