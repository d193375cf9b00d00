"""Anchored teachers that are estimators, or networks with dropout and batch normalization."""

from copy import deepcopy
from unittest import mock

import numpy as np
import pytest
import torch
from scipy.optimize import minimize
from scipy.special import log_softmax, softmax
from sklearn.preprocessing import KBinsDiscretizer
from torch import nn

from fedkd.data.samples import Samples
from fedkd.data.types import to_inputs
from fedkd.data.types.image import Images
from fedkd.models.tabular.estimator import SklearnModel
from fedkd.models.tabular.regressors import REGRESSORS, fitted_values, make_regressor
from fedkd.models.training.anchored_teacher import AnchoredTask
from fedkd.models.vision.cnn import CNN

QUERY_GROUPS = np.arange(2000) % 2
TREE = SklearnModel(estimator="DecisionTreeClassifier")


def correct(model, logits, groups, labels, share):
    """Return the change on each of two groups, which one column tells apart.

    ``logits`` are the student's for each group, shape (2, num_classes).
    """
    queries, private = (to_inputs(g[:, None].astype(float)) for g in (QUERY_GROUPS, groups))
    task = AnchoredTask(queries, Samples.of(private, labels), share, seed=0)
    probs = task.teach_correction(logits[np.r_[QUERY_GROUPS, groups]], model)
    assert probs.min() >= 0
    np.testing.assert_allclose(probs.sum(axis=1), 1)
    return probs[:2] - softmax(logits / 2, axis=1)


def optimal_change(logits, groups, labels, share):
    """Minimize the anchored objective over all logits of the two groups."""
    anchor = softmax(logits / 2, axis=1)

    def objective(values):
        free = values.reshape(logits.shape)
        on_queries = -(anchor * log_softmax(free / 2, axis=1)).sum(axis=1).mean()
        return 4 * on_queries - 3 * share * log_softmax(free, axis=1)[groups, labels].mean()

    best = minimize(objective, logits.ravel(), tol=1e-9).x.reshape(logits.shape)
    return softmax(best / 2, axis=1) - anchor


@pytest.mark.slow
@pytest.mark.parametrize("num_classes", [2, 3])
@pytest.mark.parametrize("name", REGRESSORS)
def test_every_family_approaches_the_minimum_of_the_anchored_objective(name, num_classes):
    logits = np.array([[1.0, 0.0, -0.5], [-1.0, 0.5, 0.0]])[:, :num_classes]
    groups = np.arange(100) % 2
    data = logits, groups, 1 - groups, 0.03
    expected = optimal_change(*data)
    actual = correct(SklearnModel(estimator=name), *data)
    assert np.linalg.norm(actual - expected) < 0.1 * np.linalg.norm(expected)


def test_changes_of_one_class_clients_cancel_at_the_pooled_fit():
    counts = np.array([[60, 30, 10], [20, 20, 60]])  # by group and class
    changes = []
    for label, sizes in enumerate(counts.T):
        groups = np.repeat([0, 1], sizes)
        share = 0.01 * len(groups) / counts.sum()  # They only cancel to first order.
        changes.append(correct(TREE, np.log(counts), groups, np.full(len(groups), label), share))
    assert np.abs(sum(changes)).max() < 0.02 * np.abs(changes).max()


@pytest.mark.parametrize("margin", [10.0, 1e4])
def test_correction_of_a_confidently_wrong_student_does_not_overshoot(margin):
    groups = np.arange(100) % 2
    change = correct(TREE, margin * np.eye(2), groups, 1 - groups, share=0.1)
    # At the minimum, T (p - f) = 3 share (label - prediction), which is still about 1.
    np.testing.assert_allclose(change[[0, 1], [1, 0]], 3 * 0.1 / 2, rtol=0.25)


def test_binning_keeps_a_rare_category_and_cuts_numbers_at_their_quantiles():
    rng = np.random.default_rng(0)
    features = np.c_[rng.lognormal(size=3200), np.arange(3200) < 40].astype(np.float32)
    bins = KBinsDiscretizer(32, encode="ordinal").fit_transform(features[:, :1])[:, 0]
    targets = np.c_[bins >= 7, features[:, 1]].astype(float)
    regressor = make_regressor("HistGradientBoostingClassifier", {}, seed=0)
    fitted = fitted_values(regressor, features, targets, np.ones_like(targets))
    np.testing.assert_allclose(fitted, targets, atol=0.02)


@pytest.mark.parametrize("name", ["RandomForestClassifier", "ExtraTreesClassifier"])
def test_one_forest_fits_the_weighted_mean_of_every_class(name):
    rng = np.random.default_rng(0)
    groups = np.arange(200) % 2
    targets = rng.normal(size=(200, 5))
    weights = rng.lognormal(size=(200, 5))
    regressor = make_regressor(name, {}, seed=0)
    kind = type(regressor)
    with mock.patch.object(kind, "fit", autospec=True, side_effect=kind.fit) as fit:
        fitted = fitted_values(regressor, groups[:, None].astype(np.float32), targets, weights)
    means = [np.average(targets[group::2], axis=0, weights=weights[group::2]) for group in (0, 1)]
    np.testing.assert_allclose(fitted, np.array(means)[groups])
    assert fit.call_count == 1


def test_forest_repeats_its_correction_bit_for_bit():
    rng = np.random.default_rng(0)
    queries, private = (to_inputs(rng.normal(size=(100, 4))) for _ in range(2))
    task = AnchoredTask(queries, Samples.of(private, np.arange(100) % 3), share=0.5, seed=0)
    offsets = rng.normal(size=(200, 3))
    forest = SklearnModel(estimator="RandomForestClassifier")
    np.testing.assert_array_equal(*(task.teach_correction(offsets, forest) for _ in range(2)))


def test_dropout_and_batch_statistics_do_not_move_an_anchored_teacher():
    rng = np.random.default_rng(0)
    queries, private = (
        Images.from_python(rng.integers(brightness, size=(30, 8, 8), dtype=np.uint8), "images")
        for brightness in (256, 50)
    )
    settings = CNN(channels=(2,), hidden_size=8, max_steps=5)
    plain = settings.build(2, seed=0, public_inputs=queries)
    plain.module.insert(2, nn.BatchNorm2d(2).eval())
    noisy = deepcopy(plain)
    noisy.module.insert(4, nn.Dropout(0.5))
    task = AnchoredTask(queries, Samples.of(private, np.zeros(30, np.int64)), share=0.5, seed=0)
    first, second = (task.teach_from_student(model, settings) for model in (plain, noisy))
    np.testing.assert_array_equal(first, second)
    assert torch.equal(plain.module[2].running_mean, torch.zeros(2))
