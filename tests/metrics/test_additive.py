"""Metrics from additive sums against those of the pooled samples."""

from dataclasses import asdict

import numpy as np
import pytest
from scipy.special import expit
from sklearn.metrics import roc_auc_score

from fedkd.metrics.additive import (
    SENSITIVITY,
    UNIT,
    scores_from_sums,
    scores_with_noise,
    sum_scores,
    sum_shapes,
)
from fedkd.metrics.risk import compute_risk_scores
from fedkd.metrics.scores import compute_scores


def predictions(size: int, num_classes: int = 2) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(0)
    if num_classes == 2:
        risk = expit(rng.normal(-2, 1.5, size))
        return np.column_stack([1 - risk, risk]), (rng.random(size) < 0.8 * risk) * 1
    probs = rng.dirichlet(np.ones(num_classes), size)
    return probs, rng.multinomial(1, probs).argmax(axis=1)


def total(probs: np.ndarray, y_true: np.ndarray, num_sites: int, **options) -> dict:
    sites = [
        sum_scores(probs[k::num_sites], y_true[k::num_sites], **options) for k in range(num_sites)
    ]
    return {name: sum(site[name] for site in sites) for name in sites[0]}


@pytest.mark.parametrize("suppress", [True, False])
@pytest.mark.parametrize("num_classes", [2, 4])
@pytest.mark.parametrize("reverse", [False, True])
def test_summed_sites_give_the_pooled_metrics(suppress, num_classes, reverse):
    probs, y_true = predictions(4000, num_classes)
    if reverse:
        probs, y_true = probs[:, ::-1], num_classes - 1 - y_true
    expected = asdict(compute_scores(probs, y_true, 1 - np.eye(num_classes), None))
    positive = 0 if reverse else 1
    expected |= asdict(compute_risk_scores(probs, y_true, positive)) | {
        "w1": None,
        "num_samples": 4000,
    }
    scores = scores_from_sums(total(probs, y_true, 4, suppress=suppress), positive)
    assert set(scores) == {name for name, value in expected.items() if value is not None}
    tolerances = {"auroc": 0.005, "average_precision": 0.03, "calibration_slope": 0.03}
    tolerances |= {"predicted_observed": 0.005, "ece": 0.005}
    for name, value in scores.items():
        assert value == pytest.approx(expected[name], abs=tolerances.get(name, 6e-4)), name


def test_merging_the_bins_of_small_sites_does_not_inflate_the_auroc():
    probs, y_true = predictions(2000)
    loss = roc_auc_score(y_true, probs[:, 1]) - scores_from_sums(total(probs, y_true, 50))["auroc"]
    assert 0 < loss < 0.04


@pytest.mark.parametrize("num_classes", [2, 3])
def test_removing_a_sample_stays_within_the_sensitivity(num_classes):
    probs, y_true = predictions(60, num_classes)
    probs[:12] = np.eye(num_classes)[np.arange(12) % num_classes]
    full = sum_scores(probs, y_true, suppress=False)
    for index in range(60):
        rest = sum_scores(np.delete(probs, index, 0), np.delete(y_true, index), suppress=False)
        assert np.sqrt(sum(np.square(full[n] - rest[n]).sum() for n in full)) <= SENSITIVITY


@pytest.mark.parametrize("num_classes", [2, 20])
def test_crafted_student_cannot_give_each_suspect_a_cell(num_classes):
    """Each suspect has a bin or class to itself. Only the totals may show who was there."""

    def release(suspects: list[int]) -> dict[str, np.ndarray]:
        probs = np.full((100, num_classes), 1 / num_classes)
        for row, suspect in enumerate(suspects):
            risk = expit(suspect / 3)
            probs[row] = [1 - risk, risk] if num_classes == 2 else np.eye(num_classes)[suspect]
        y_true = np.r_[np.ones(len(suspects), int), np.arange(100 - len(suspects)) % 2]
        return sum_scores(probs, y_true)

    first, second = release([3, 7, 12]), release([4, 9, 15])
    for name in first.keys() - {"totals", "confidence"}:
        assert np.array_equal(first[name], second[name])
    assert np.count_nonzero(first["confidence"]) <= 1


def test_one_persons_many_rows_do_not_fill_a_cell():
    risk = np.repeat([0.1, 0.9], [50, 10])
    groups = [*map(str, range(50)), *["visitor"] * 10]
    sums = sum_scores(np.column_stack([1 - risk, risk]), np.arange(60) % 2, groups=groups)
    assert sums["risks"].sum(axis=0).max() == 60 * UNIT


@pytest.mark.parametrize("num_classes", [2, 30])
@pytest.mark.parametrize("size", [0, 3, 40])
def test_small_test_sets_have_declared_shapes_and_no_undetermined_metrics(size, num_classes):
    probs, y_true = predictions(size, num_classes)
    sums = sum_scores(probs, y_true * (num_classes > 2))
    assert {name: values.shape for name, values in sums.items()} == sum_shapes(num_classes)
    scores = scores_from_sums(sums)
    assert scores["num_samples"] == size and np.isfinite(list(scores.values())).all()
    assert "auroc" not in scores and ("macro_f1" in scores) == ((size, num_classes) == (40, 2))


def test_noise_is_reported_and_drowned_metrics_are_left_out():
    sums = total(*predictions(8000), 1, suppress=False)
    exact = scores_from_sums(sums)
    rng = np.random.default_rng(1)

    def add_noise(stddev: float):
        return scores_with_noise({n: rng.normal(v, stddev) for n, v in sums.items()}, stddev)

    scores, errors = add_noise(5 * SENSITIVITY)
    assert {"auroc", "brier", "predicted_observed", "accuracy"} <= set(errors)
    assert all(0 < abs(scores[name] - exact[name]) < 2 * errors[name] for name in errors)
    assert not add_noise(5000 * SENSITIVITY)[1]
