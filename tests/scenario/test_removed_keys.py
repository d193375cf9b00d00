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
        ("student.max_grad_norm", 1.0, "`learning_rate`"),
        ("rounds.private_training", "first-round", "revisit_epochs = 0"),
        ("run.backoff", 0, "run.max_retries"),
        ("faults.seed", 1, "`seeds`"),
        ("server.select_on_validation", True, "sweep.objective"),
        ("sweep.name", "second", "`name`"),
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
        ("topics.upload.encoding", "dense", "top_k"),
        ("topics.student.patience", 3, "epochs"),
        ("method.0.hidden_sizes", [8], "topics.student.hidden_sizes"),
        ("topics.vocabulary.max_df", 0.9, "topics.preprocessing.max_df"),
        ("topics.preprocessing.min_doc_length", 2, "data.source"),
    ],
)
def test_removed_topic_setting_names_its_replacement(key, value, replacement):
    with raises(ScenarioError, key=key, code="removed", mentions=replacement):
        fedkd.plan("topics-quickstart", {key: value})


@pytest.mark.parametrize(
    ("key", "value", "settings"),
    [
        ("method.0.label_head", "separate", {"method": [{"name": "lelp"}]}),
        ("method.0.tolerance", 0.1, {"method": [{"name": "knot"}]}),
        ("teacher.backoff", 2, {"teacher": {"model": "endpoint", "url": "http://a", "name": "m"}}),
    ],
)
def test_removed_setting_of_a_method_or_model_is_recognized(key, value, settings):
    with raises(ScenarioError, key=key, code="removed"):
        fedkd.plan("quickstart", settings | {key: value})
