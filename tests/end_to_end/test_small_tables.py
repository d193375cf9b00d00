"""Teachers of a table that is too small to validate are blended with the generator."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from sklearn.datasets import make_classification
from sklearn.metrics import log_loss

import fedkd
from fedkd.aggregation.config import AggregationConfig
from fedkd.aggregation.ensemble import ArrayEnsemble
from fedkd.calibration.scaling import Calibration
from fedkd.data.types import to_inputs
from fedkd.methods.baselines import CrossEntropy
from fedkd.methods.kd import KD
from fedkd.pipeline.settings import PipelineSettings
from fedkd.pipeline.targets import Replies, shrink_small_teachers
from tests.cache.tiny import PATE, tiny


def soft_labels(sizes=(40, 80), num_private=None, **changes):
    teachers = ArrayEnsemble(2, 2, np.array(sizes, float), probs=np.tile([0.9, 0.1], (2, 2, 1)))
    queries = Mock(samples=to_inputs(np.eye(2)), num_private=num_private or sum(sizes))
    queries.classify.return_value = np.array([[0.5, 0.5], [0.1, 0.9]])
    settings = replace(
        PipelineSettings([KD()], AggregationConfig(), {}, may_shrink=True), **changes
    )
    key = settings.methods[0].key
    replies = Replies(teachers)
    return shrink_small_teachers({key: teachers}, replies, queries, settings)[key].soft_labels


@pytest.mark.parametrize("case", [{}, {"sizes": (100, 140), "num_folds": 5}], ids=str)
def test_odds_are_the_geometric_mean(case):
    np.testing.assert_allclose(soft_labels(**case), [[0.75, 0.25], [0.5, 0.5]], atol=1e-3)


@pytest.mark.parametrize(
    "case",
    [
        {"sizes": (100, 100)},
        {"num_private": 80},
        {"aggregation": AggregationConfig(robust="median")},
        {"methods": [KD(calibration="none")]},
        {"methods": [CrossEntropy(normalize_weights=False)]},
        {"may_shrink": False},
    ],
)
def test_statistics_do_not_bypass_a_limit_or_reach_other_runs(case):
    assert soft_labels(**case) is None


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, True),
        ({"server.max_samples": 24}, False),
        (PATE, False),
        ({"algorithm": {"name": "consensus", "rounds": 2}}, False),
    ],
    ids=["alone", "server data", "DP", "rounds"],
)
def test_plan_allows_the_blend_only_if_nothing_else_regularizes(changes, expected, tmp_path):
    plan = tiny(tmp_path, changes).plan
    assert plan.pipeline(defaultdict(Mock), None).may_shrink == expected


@pytest.mark.slow
@pytest.mark.usefixtures("blank_charts")
@pytest.mark.parametrize("secure", [False, True])
def test_blend_lowers_the_log_loss_on_noisy_labels(secure, tmp_path, monkeypatch):
    rows, labels = make_classification(2000, 10, flip_y=0.5, random_state=0)
    sites = [(rows[k:150:3], labels[k:150:3]) for k in range(3)]
    overrides = {
        "run.baselines": False,
        "data.transfer.max_samples": 1000,
        "privacy.secure_aggregation": secure,
    }

    def loss(name):
        result = fedkd.fit(sites, overrides=overrides | {"run.output_dir": str(tmp_path / name)})
        assert Calibration.load(result.seeds[0].root / "student").prior_source == "class-counts"
        return log_loss(labels[150:], result.student.predict_proba(rows[150:]))

    blended = loss("blended")
    monkeypatch.setattr("fedkd.pipeline.targets.can_validate", lambda *_: True)
    assert blended < loss("plain") - 0.02
