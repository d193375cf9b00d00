"""Removed settings are refused with the name of their replacement."""

from __future__ import annotations

import pytest

import fedkd
from fedkd.errors import ScenarioError
from tests.errors import raises


@pytest.mark.parametrize(
    ("key", "value", "replacement"),
    [
        ("student.num_devices", 2, "num_microbatches"),
        ("student.head_learning_rate", 0.1, "`learning_rate`"),
        ("teacher.model", "nli", "zero-shot-classification"),
        ("method.0.class_targets", "logits", "feddf"),
        ("sweep.method_index", 1, "[[method]]"),
        ("sweep.tradeoff_metric", "size", "sweep.objective"),
    ],
)
def test_removed_classification_setting_names_its_replacement(key, value, replacement):
    settings = {"student.model": "transformer", "method": [{"name": "kd"}], key: value}
    with raises(ScenarioError, key=key, value=value, mentions=replacement):
        fedkd.plan("quickstart", settings)


@pytest.mark.parametrize(
    ("key", "value", "replacement"),
    [
        ("topics.baselines", ["lda", "etm"], "centralized-teacher"),
        ("topics.vocabulary.max_df", 0.9, "topics.preprocessing.max_df"),
        ("topics.preprocessing.min_doc_length", 2, "data.source"),
    ],
)
def test_removed_topic_setting_names_its_replacement(key, value, replacement):
    with raises(ScenarioError, key=key, code="removed", mentions=replacement):
        fedkd.plan("topics-quickstart", {key: value})
