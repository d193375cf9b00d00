"""A method's aggregation of anchored teachers, against closed forms and a linear program."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.calibration.validation import ValidationSums, held_out_losses
from fedkd.data.config import LabelsConfig
from fedkd.data.label_space import build_label_space
from fedkd.methods.anchored_rule import AggregationRule, Change
from fedkd.methods.base import Method, Targets, concat_chunks
from fedkd.methods.knot import KNOT
from fedkd.transport.barycenter import barycenter_of_unordered, barycenter_on_line
from fedkd.transport.exact import exact_barycenter
from tests.errors import codes

SIZES = {"a": 30, "b": 25, "c": 45}
SHARES = np.array([0.3, 0.25, 0.45])
ANCHOR = np.random.default_rng(0).dirichlet(np.ones(4), 50)
REPLIES = np.random.default_rng(1).dirichlet(np.ones(4), (3, 50))
STEPS = (REPLIES - ANCHOR) / SHARES[:, None, None]


class LastTeacher(Method):
    name: str = "last"

    def build_targets(self, predictions, space):
        return Targets(concat_chunks(probs[:, -1] for probs, _ in self.iter_chunks(predictions)))


def rule(method, geometry="ordinal", **fields):
    space = build_label_space(LabelsConfig(geometry=geometry), "1234")
    probs = REPLIES.swapaxes(0, 1)
    first = ArrayEnsemble(50, 4, SHARES, probs=probs, names=tuple(SIZES), **fields)
    return AggregationRule(method, space, first, SIZES, temperature=2)


def combine(rule, steps=STEPS):
    return rule.combine(
        ANCHOR, map(Change, SIZES, SHARES, steps * SHARES[:, None, None], strict=True)
    )


def test_default_adds_up_the_changes():
    np.testing.assert_allclose(combine(rule(KNOT())), (REPLIES - ANCHOR).sum(axis=0))


@pytest.mark.parametrize("objective", ["sum", "barycenter"])
def test_ordered_classes_get_the_median_of_the_cumulative_steps(objective):
    expected = np.diff(np.median(STEPS.cumsum(axis=2), axis=0), prepend=0)
    np.testing.assert_allclose(combine(rule(KNOT(objective=objective))), expected, atol=1e-4)


def test_plugin_sees_each_teacher():
    np.testing.assert_allclose(combine(rule(LastTeacher())), STEPS[-1], atol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "robust",
    [
        rule(KNOT(objective="barycenter"), "onehot"),
        rule(KNOT(objective="barycenter", solver="pot")),
        rule(KNOT(), robust="median"),
    ],
)
def test_majority_that_changes_nothing_outvotes_the_largest_client(robust):
    np.testing.assert_array_equal(combine(robust, 0 * STEPS), 0)
    lone = STEPS * np.array([0, 0, 1])[:, None, None]
    assert np.abs(combine(robust, lone)).mean() < 0.05 * np.abs(combine(rule(KNOT()), lone)).mean()


@pytest.mark.slow
def test_median_of_cdfs_equals_the_linear_program():
    positions = np.array([3.0, 0.0, 7.0, 1.0])
    probs = REPLIES.swapaxes(0, 1)
    weights = np.random.default_rng(2).uniform(size=(50, 3))
    cost = np.abs(positions[:, None] - positions)
    expected = exact_barycenter(*map(torch.from_numpy, (probs, weights, cost)))
    np.testing.assert_allclose(barycenter_on_line(probs, weights, positions), expected, atol=1e-6)


@pytest.mark.slow
def test_common_quantile_costs_as_little_as_the_linear_program():
    probs = REPLIES.swapaxes(0, 1)
    weights = np.random.default_rng(2).dirichlet([9, 9, 9], 50)
    expected = exact_barycenter(*map(torch.from_numpy, (probs, weights, 1 - np.eye(4)))).numpy()
    actual = barycenter_of_unordered(probs, weights)
    costs = [(weights * np.abs(q[:, None] - probs).sum(2)).sum(1) for q in (actual, expected)]
    np.testing.assert_allclose(*costs, atol=1e-6)
    np.testing.assert_allclose(actual.sum(axis=1), 1)


def test_validation_follows_the_majority_only_if_the_method_does():
    def sums(current_logit):
        current = np.tile([current_logit, 0.0], (100, 1))
        losses = held_out_losses(current, 0 * current, np.zeros(100, int))
        return ValidationSums(np.array([100.0]), losses, np.zeros(2), np.zeros((2, 2)))

    validation = {("a",): sums(1.0), ("b",): sums(1.0), ("c",): sums(-5.0)}
    assert rule(KNOT()).total(validation).scales[0] < 0.1
    assert rule(KNOT(objective="sum")).total(validation).scales[0] > 1


def test_client_with_a_majority_of_its_own_is_named():
    def warnings(**settings):
        return codes(replace(rule(KNOT(**settings)), sizes=SIZES | {"c": 56}).check_majority())

    assert "dominant_client" in warnings(objective="sum")
    assert not warnings()
    assert not warnings(objective="sum", weights="uniform")


def test_numeric_class_names_are_their_own_positions():
    space = build_label_space(LabelsConfig(geometry="ordinal"), ["-1", "0", "3"])
    np.testing.assert_allclose(space.cost[0], [0, 0.25, 1])
