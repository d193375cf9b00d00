"""``fedkd schema``: the JSON Schema."""

import tomllib

import pytest
from jsonschema import Draft7Validator

from docs.editor_schema import json_schema
from fedkd.app.scenario.load import example_scenarios


@pytest.fixture(scope="module")
def validator() -> Draft7Validator:
    return Draft7Validator(json_schema())


def test_json_schema_accepts_all_example_scenarios(validator):
    for file in example_scenarios().values():
        errors = list(validator.iter_errors(tomllib.loads(file.read_text(encoding="utf-8"))))
        assert not errors, f"{file.name}: {errors[0].message}"


@pytest.mark.parametrize(
    "change",
    [
        {"sedes": [0]},
        {"seeds": ["a"]},
        {"method": [{"name": "knot", "weihgts": "size"}]},
        {"method": [{"name": "knot", "weights": "siez"}]},
        {"teacher": {"model": "bow", "epochs": "many"}},
        {"student": {"model": "bow", "epoch": 3}},
        {"privacy": {"mechanism": {"name": "pate", "num_teachers": 2, "delta": "x"}}},
    ],
)
def test_json_schema_rejects_invalid_scenarios(validator, change):
    text = example_scenarios()["generated-emotions"].read_text(encoding="utf-8")
    assert list(validator.iter_errors(tomllib.loads(text) | change))


@pytest.mark.parametrize("change", [{"teacher": {}}, {"privacy": {"epsilon": 1}}])
def test_json_schema_accepts_classification_keys_only_without_topics(validator, change):
    for name, is_valid in (("generated-emotions", True), ("topics-quickstart", False)):
        text = example_scenarios()[name].read_text(encoding="utf-8")
        assert validator.is_valid(tomllib.loads(text) | change) == is_valid


@pytest.mark.parametrize(("source", "is_valid"), [("a", False), (["a"], False), (["a", "b"], True)])
def test_json_schema_requires_clients_unless_there_are_several_sources(validator, source, is_valid):
    scenario = {"name": "any", "data": {"source": source}, "method": [{"name": "knot"}]}
    assert validator.is_valid(scenario) == is_valid


def test_json_schema_allows_unknown_keys_of_plugin_methods(validator):
    text = example_scenarios()["generated-emotions"].read_text(encoding="utf-8")
    plugin = {"plugins": ["mine.py"], "method": [{"name": "mine", "depth": 3}]}
    assert not list(validator.iter_errors(tomllib.loads(text) | plugin))
