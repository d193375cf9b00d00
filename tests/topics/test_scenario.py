"""A topic scenario has its own class, without the keys of classification."""

import tomllib

import pytest

import fedkd
from fedkd.app.scenario.load import dump_scenario, parse_scenario
from fedkd.errors import ScenarioError
from tests.errors import raises

MINIMAL = """name = "minimal"
data = { source = "generated:topics" }
clients = { count = 3 }
method = [{ name = "topics" }]

[topics]
"""
# One value that classification accepts for each key. Some are its defaults.
CLASSIFICATION_KEYS = {
    "teacher": "{ epochs = 3 }",
    "student": "{}",
    "labels": "{ geometry = 'onehot' }",
    "server": "{ max_samples = 50 }",
    "release": "{ encoding = 'uint8' }",
    "baseline": "[{ name = 'fedavg' }]",
    "adversary": "[{ clients = [0], kind = 'flip' }]",
    "data.input_type": "text",
    "data.input_columns": "['age']",
    "data.max_samples": "100",
    "data.labeled": "false",
    "data.domain_column": "site",
    "data.on_bad_cells": "repair",
    "data.transfer.generator": "text",
    "data.transfer.num_augmented": "10",
    "clients.label_shifts": "[0, 0, 1]",
    "clients.evaluate_student": "true",
    "aggregation.robust": "median",
    "aggregation.prior_correction": "none",
    "aggregation.prior_strength": "tuned",
    "aggregation.instance_weights": "open-set",
    "privacy.epsilon": "3",
    "privacy.mechanism": "{ name = 'dp-sgd' }",
    "privacy.statistics": "[{ name = 'class_sums' }]",
    "privacy.statistics_only": "true",
}


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "scenario.toml"
    path.write_text(MINIMAL)
    return path


def test_topics_table_selects_the_class(file):
    scenario = fedkd.load_scenario(file)
    assert type(scenario) is fedkd.TopicScenario
    assert parse_scenario(tomllib.loads(dump_scenario(scenario))) == scenario
    assert type(fedkd.load_scenario("quickstart")) is fedkd.Scenario


@pytest.mark.parametrize(("key", "value"), CLASSIFICATION_KEYS.items())
def test_classification_keys_are_refused(file, key, value):
    refused = "aggregation" if key.startswith("aggregation.") else key  # as a whole table
    with raises(ScenarioError, key=refused, code="classification_only", line=None):
        fedkd.load_scenario(file, [f"{key}={value}"])


def test_all_classification_keys_are_reported_with_their_lines(file):
    tables = "[teacher]\n[student]\n[[privacy.override]]\nclients = [0]\nepsilon = 1\n"
    file.write_text(MINIMAL + tables)
    with raises(ScenarioError, code="classification_only") as caught:
        fedkd.load_scenario(file)
    errors = {error.key: error for error in caught.value.flatten()}
    lines = {key: error.line for key, error in errors.items()}
    assert lines == {"teacher": 7, "student": 8, "privacy.override.0.epsilon": 11}
    assert all(f"topics.{role}" in errors[role].hint for role in ("teacher", "student"))


def test_misspelled_key_is_unknown(file):
    with raises(ScenarioError, code="unknown_key", suggestion="max_queries"):
        fedkd.load_scenario(file, ["privacy.max_querys=5"])


@pytest.mark.slow
def test_python_api_takes_a_dict_or_a_topic_scenario(tmp_path):
    values = {key: value for key, value in tomllib.loads(MINIMAL).items() if key != "method"}
    scenario = fedkd.plan(values, {"run.output_dir": tmp_path}).scenario
    assert [method.name for method in scenario.method] == ["topics"]
    changed = fedkd.plan(scenario, {"topics.student.num_topics": 4}).scenario
    assert changed.plan.topics.student.num_topics == 4


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ([], "topic-clusters"),
        (["topics.public_fraction=0.1"], "topic-distillation"),
        (["data.transfer.source=generated:topics"], "topic-distillation"),
    ],
)
def test_default_algorithm_follows_from_the_public_documents(file, changes, name):
    plan = fedkd.load_scenario(file, changes).plan
    (choice,) = (choice for choice in plan.choices if choice.key == "algorithm.name")
    assert plan.algorithm.name == choice.value == name and choice.reason


def test_topic_algorithm_needs_a_topics_table():
    with raises(ScenarioError, key="algorithm.name", code="conflict"):
        fedkd.plan("quickstart", {"algorithm.name": "topic-clusters"})
