"""Tests that class-indexed arguments are matched by name, and costs read as [true, predicted]."""

import numpy as np
import pandas as pd
import pytest
import torch

from fedkd import distill
from fedkd.aggregation import barycenter, correct_prior, soft_labels, teacher_weights
from fedkd.app.binding.python_inputs import merge_settings
from fedkd.calibration import (
    DecisionRule,
    balanced_decisions,
    fit_to_labels,
    match_prior,
    min_cost_decisions,
)
from fedkd.columns.alignment import align, align_cost
from fedkd.distillation.classifier import TrainedClassifier
from fedkd.errors import ArgumentError
from fedkd.losses import KnotLoss, cost_matrix, knot_loss
from fedkd.metrics import semantic_distance
from tests.errors import raises

NAMES = ["a", "b", "c"]
STACKED = np.random.default_rng(0).dirichlet([1, 1, 1], (40, 2))
PROBS, LABELS = STACKED[:, 0], np.arange(40) % 3
LOGITS = torch.tensor(PROBS).log()
PRIOR = pd.Series([0.7, 0.2, 0.1])
PRIORS = pd.DataFrame([[0.7, 0.2, 0.1], [0.1, 0.3, 0.6]])
COST = pd.DataFrame([[0.0, 1, 9], [2, 0, 3], [1, 5, 0]])
ODDS = 5 * STACKED[:, :, 0]


def reverse(values):
    return values.iloc[::-1] if values.ndim == 1 else values.iloc[::-1, ::-1]


@pytest.mark.parametrize(
    ("values", "classes"),
    [
        ({"b": 2, "a": 1}, "ab"),
        (pd.Series(list("abb")).value_counts(), "ab"),
        (pd.DataFrame({"y": list("abb")}).value_counts(), "ab"),
        (pd.Series(pd.Categorical(list("abb"), NAMES)).value_counts(), "ab"),
        (pd.Series([True, True, False]).value_counts(), ["FALSE", "TRUE"]),
        ({2.0: 2, 1.0: 1}, "12"),
        ({"1": 2, "1.0": 1}, ["1.0", "1"]),
        (pd.Series([2, 1]), "10"),
        (pd.Series([1, 2]), "12"),
        ({1: 2, 0: 1}, 2),
    ],
)
def test_labels_of_any_type_find_their_class(values, classes):
    assert align("counts", values, classes) == [1, 2]


@pytest.mark.parametrize(
    ("values", "culprit"),
    [({"a": 1, "B": 2}, "B"), ({"a": 1}, "b"), (pd.Series([1, 2, 3], list("aab")), "a")],
)
def test_unknown_missing_and_repeated_labels_are_refused_before_any_query(values, culprit):
    with raises(ArgumentError, key="class_prior", value=[culprit]):
        distill(lambda _: pytest.fail("queried"), PROBS, class_names=["a", "b"], class_prior=values)


@pytest.mark.parametrize(
    "cost", [{"b": [0, 1], "a": [5, 0]}, pd.DataFrame([[0, 1], [5, 0]], columns=["b", "a"])]
)
def test_cost_with_names_on_one_axis_is_refused(cost):
    with raises(ArgumentError, key="cost"):
        align_cost(cost, ["a", "b"])


@pytest.mark.parametrize(
    ("key", "values", "function"),
    [
        ("cost", COST, lambda x: knot_loss(LOGITS, LABELS, x, solver="pot")),
        ("cost", COST, lambda x: KnotLoss(x, solver="pot")(LOGITS, LABELS)),
        ("cost", COST + COST.T, lambda x: barycenter(STACKED[:2], cost=x, solver="pot")),
        ("cost", COST, lambda x: DecisionRule().select(cost=x).cost),
        ("priors", PRIORS, lambda x: correct_prior(STACKED, priors=x)),
        ("bias", PRIORS, lambda x: teacher_weights(STACKED, "bias", bias=x)),
        ("class_counts", PRIORS, lambda x: soft_labels(STACKED, odds=ODDS, class_counts=x)),
        ("prior", PRIOR, lambda x: match_prior(PROBS, x)),
    ],
)
def test_unnamed_predictions_match_class_indices_and_refuse_names(key, values, function):
    np.testing.assert_allclose(function(reverse(values)), function(values.to_numpy()))
    with raises(ArgumentError, key=key, value=NAMES):
        function(values.set_axis(NAMES, axis=values.ndim - 1))


@pytest.mark.parametrize(
    ("values", "function"),
    [
        (PRIOR, balanced_decisions),
        (PRIOR, match_prior),
        (PRIOR, lambda probs, x: DecisionRule("balanced", x).decide(probs)),
        (PRIOR, lambda probs, x: semantic_distance(probs, LABELS, x)),
        (COST.set_axis(NAMES, axis=1), min_cost_decisions),
        (COST.set_axis(NAMES, axis=1), lambda probs, x: DecisionRule.fit(probs, x).cost),
    ],
)
def test_arguments_follow_the_columns_of_named_predictions(values, function):
    actual = function(pd.DataFrame(PROBS, columns=NAMES), reverse(values.set_axis(NAMES)))
    np.testing.assert_allclose(actual, function(PROBS, values.to_numpy()))


def test_soft_labels_follow_the_columns_of_named_predictions():
    probs = pd.DataFrame(PROBS, columns=NAMES)
    assert fit_to_labels(probs, probs[NAMES[::-1]]).temperature == pytest.approx(1)


def test_scenario_keeps_the_names_of_class_positions():
    values = pd.Series({2: 5, 1: 0})
    settings = merge_settings(
        {"labels": {"values": values}}, {"labels.coordinates": values.to_frame()}
    )
    assert settings["labels"] == {"values": {"1": 0, "2": 5}, "coordinates": {"1": [0], "2": [5]}}


def test_cost_matrix_keeps_the_names_of_the_positions():
    cost = cost_matrix(pd.Series({"c": 5, "a": 1, "b": 2}))
    assert align_cost(cost, NAMES) == [[0, 1, 4], [1, 0, 3], [4, 3, 0]]


@pytest.mark.parametrize(
    ("named", "plain"),
    [
        ({"class_prior": pd.Series({"c": 7, "a": 1, "b": 2})}, {"class_prior": [1, 2, 7]}),
        (
            {
                "odds": pd.DataFrame(ODDS[:, ::-1], columns=["y", "x"]),
                "class_counts": {"y": {"c": 9, "b": 1}, "x": pd.Series({"b": 2, "a": 30})},
            },
            {"odds": ODDS, "class_counts": [[30, 2, 0], [0, 1, 9]]},
        ),
        (
            {"bias": reverse(pd.DataFrame(PRIORS.values, ["x", "y"], NAMES)), "weights": "bias"},
            {"bias": PRIORS.values, "weights": "bias"},
        ),
    ],
)
def test_distill_matches_classes_and_teachers_by_name(named, plain):
    teachers = {name: pd.DataFrame(STACKED[:, i], columns=NAMES) for i, name in enumerate("xy")}
    actual, expected = (distill(teachers, PROBS, epochs=2, **given) for given in (named, plain))
    np.testing.assert_allclose(actual.soft_labels, expected.soft_labels)
    np.testing.assert_allclose(actual.predict_proba(PROBS), expected.predict_proba(PROBS))


@pytest.mark.slow
def test_loss_and_saved_student_agree_on_which_error_is_expensive(tmp_path):
    cost = [[0, 9], [1, 0]]  # A missed fraud costs as much as nine false alarms.
    missed_fraud = knot_loss(torch.tensor([[-20.0, 20]]), [0], cost, ce_weight=0)
    assert missed_fraud.item() == pytest.approx(9, abs=0.01)

    x = np.linspace(-5, 3, 300)[:, None]
    risk = 1 / (1 + np.exp(-x))
    distill(np.c_[risk, 1 - risk], x, class_names=["fraud", "ok"], cost=cost).save(tmp_path)
    student = TrainedClassifier.load(tmp_path)
    expected = student.predict_proba(x)[:, 0] > 0.1
    assert np.mean(expected == (risk[:, 0] > 0.1)) > 0.9
    named = {"ok": {"ok": 0, "fraud": 1}, "fraud": {"ok": 9, "fraud": 0}}
    for given in (None, cost, named, pd.DataFrame.from_dict(named, orient="index")):
        decisions = student.with_rule("min-cost", cost=given).predict(x)
        np.testing.assert_array_equal(decisions == "fraud", expected)
