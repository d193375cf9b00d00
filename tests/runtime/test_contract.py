"""Correct algorithms pass ``check_algorithm``, and each of its checks can fail."""

from __future__ import annotations

import numpy as np
import pytest

from fedkd.algorithms import ClippedSums, Predictions
from fedkd.errors import ArgumentError
from fedkd.testing import check_algorithm
from tests.errors import raises
from tests.runtime.toy import toy
from tests.system.small import brief, small

WITHOUT_RAY = ["ledger", "masked", "resumed", "bound"]


def passed(outcomes):
    return [name for name, outcome in outcomes.items() if outcome == "passed"]


@pytest.mark.slow
def test_fd_passes(tmp_path):
    outcomes = check_algorithm(toy(tmp_path, "fd", rounds=2))
    assert passed(outcomes) == ["ledger", "masked", "resumed", "ray"]


@pytest.mark.slow
def test_anchored_rounds_pass(tmp_path):
    scenario = brief(tmp_path, method=[{"name": "cross-entropy"}])
    assert passed(check_algorithm(scenario, checks=WITHOUT_RAY)) == WITHOUT_RAY[:3]


@pytest.mark.parametrize("unit", ["record", "person", "client"])
def test_clipped_sums_pass_under_dp(tmp_path, unit):
    file = tmp_path / "visits.csv"
    rows = (f"visit {index},{'ab'[index % 2]},{index // 5}" for index in range(100))
    file.write_text("\n".join(["text,label,person", *rows]))
    privacy = {"epsilon": 2, "unit": unit, "secure_aggregation": unit == "person"}
    changes = {"data": {"source": file, "group_column": "person"}, "privacy": privacy}
    outcomes = check_algorithm(toy(tmp_path, "class-shares"), changes, checks=WITHOUT_RAY)
    assert passed(outcomes) == WITHOUT_RAY


@pytest.mark.parametrize(
    ("check", "settings"),
    [
        ("masked", {"mistake": "parts"}),
        ("resumed", {"mistake": "unseeded"}),
        pytest.param("ray", {"mistake": "process"}, marks=pytest.mark.slow),
        ("bound", {"name": "count", "remembers": True}),
    ],
)
def test_faulty_algorithm_fails(tmp_path, check, settings):
    with pytest.raises(AssertionError, match=f"^{check}:"):
        check_algorithm(toy(tmp_path, **settings), checks=[check])


def test_runtime_that_trusts_the_bound_fails(tmp_path, monkeypatch):
    monkeypatch.setattr(ClippedSums, "clip", lambda self, x: (self.scale * x).astype(np.int64))
    with pytest.raises(AssertionError, match=r"^bound:"):
        check_algorithm(toy(tmp_path, "class-shares"), checks=["bound"])


def test_ledger_with_more_than_the_schedule_fails(tmp_path, monkeypatch):
    monkeypatch.setattr("fedkd.testing.Usage._releases", lambda *_: [Predictions(range(1))])
    with pytest.raises(AssertionError, match=r"^ledger:"):
        check_algorithm(toy(tmp_path), checks=["ledger"])


def test_individual_steps_are_not_masked(tmp_path):
    assert not passed(check_algorithm(toy(tmp_path, individual=True), checks=["masked"]))


def test_scenario_without_an_algorithm_is_refused(tmp_path):
    with raises(ArgumentError, key="scenario"):
        check_algorithm(small(tmp_path, public=True))
