"""Decision rules against brute force and scikit-learn."""

import numpy as np
import pytest
from sklearn.metrics import f1_score

import fedkd
from fedkd.calibration import DecisionRule, fit_class_weights, min_cost_decisions
from fedkd.errors import ArgumentError, ModelError
from tests.errors import raises


def rare_class(size=20_000):
    rng = np.random.default_rng(0)
    risk = 1 / (1 + np.exp(3.5 - 1.5 * rng.normal(size=size)))
    return np.stack([1 - risk, risk], axis=1), (rng.random(size) < risk).astype(int)


def test_balanced_rule_reaches_the_macro_f1_of_the_best_threshold():
    probs, y = rare_class()
    best = max(f1_score(y, probs[:, 1] > t, average="macro") for t in np.arange(0.05, 0.5, 0.05))
    predicted = DecisionRule.fit(probs).select("balanced").decide(probs)
    assert f1_score(y, predicted, average="macro") > best - 0.005
    assert f1_score(y, probs.argmax(axis=1), average="macro") < best - 0.03


def test_sample_weights_act_like_repeated_samples():
    probs, _ = rare_class(500)
    repeats = np.where(probs[:, 1] < 0.05, 5, 1)
    expected = fit_class_weights(np.repeat(probs, repeats, axis=0))
    np.testing.assert_allclose(fit_class_weights(probs, repeats.astype(float)), expected)


def test_min_cost_reads_rows_as_the_true_class():
    probs, _ = rare_class(500)
    missed_case_costs_nine = [[0, 1], [9, 0]]
    assert (min_cost_decisions(probs, missed_case_costs_nine) == (probs[:, 1] > 0.1)).all()


@pytest.mark.parametrize(
    ("arguments", "key"),
    [
        ({"name": "balance"}, "rule"),
        ({"name": "balanced"}, "rule"),
        ({"name": "min-cost"}, "rule"),
        ({"threshold": 7}, "threshold"),
        ({"threshold": 0.1}, "threshold"),
        ({"name": "argmax", "threshold": 0.1}, "threshold"),
        ({"cost": [[0, 1], [1, 0]]}, "cost"),
        ({"cost": [0, 1, 2]}, "cost"),
    ],
)
def test_rules_that_do_not_apply_are_refused(arguments, key):
    with raises(ArgumentError, key=key):
        DecisionRule().select(**arguments).decide(np.eye(3))


def test_corrupt_rule_is_refused(tmp_path):
    assert DecisionRule.load(tmp_path) == DecisionRule()
    (tmp_path / "decision_rule.json").write_text('{"name": "argmax"}')
    with raises(ModelError, key="decision_rule.json"):
        DecisionRule.load(tmp_path)


def test_saved_rule_changes_labels_but_not_probabilities(tmp_path):
    probs, _ = rare_class(200)
    x = np.log(probs)
    cost = np.array([[0.0, 1.0], [4.0, 0.0]])
    result = fedkd.distill([probs], x, class_names=["no", "yes"], method="kd", epochs=5)
    result.save(tmp_path)
    before = fedkd.load_student(tmp_path)
    assert before.rule == result.rule
    before.rule.select(cost=cost).save(tmp_path)
    after = fedkd.load_student(tmp_path)
    np.testing.assert_array_equal(after.predict_proba(x), before.predict_proba(x))
    expected = np.where(before.predict_proba(x)[:, 1] > 0.2, "yes", "no")
    assert list(after.predict(x)) == list(expected)
    assert list(before.with_rule(threshold=0.2).predict(x)) == list(expected)
