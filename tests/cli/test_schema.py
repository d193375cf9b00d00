"""``fedkd schema``: one key explained, and all of them for editors."""

from __future__ import annotations

import tomllib

import pytest
from jsonschema import Draft7Validator

from fedkd.cli.schema import json_schema, schema
from fedkd.errors import ScenarioError
from fedkd.scenario.load import example_scenarios


@pytest.fixture(scope="module")
def validator() -> Draft7Validator:
    return Draft7Validator(json_schema())


def test_editors_find_every_example_right(validator):
    for file in example_scenarios().values():
        faults = list(validator.iter_errors(tomllib.loads(file.read_text(encoding="utf-8"))))
        assert not faults, f"{file.name}: {faults[0].message}"


@pytest.mark.parametrize(
    "change",
    [
        {"sedes": [0]},
        {"seeds": ["a"]},
        {"method": [{"name": "knot", "weihgts": "size"}]},
        {"method": [{"name": "knot", "weights": "siez"}]},
        {"teacher": {"model": "bow", "epochs": "many"}},
        {"student": {"model": "bow", "epoch": 3}},
        {"privacy": {"mechanism": {"name": "gaussian", "delta": "x"}}},
    ],
)
def test_editors_mark_what_a_run_would_refuse(validator, change):
    text = example_scenarios()["quickstart"].read_text(encoding="utf-8")
    assert list(validator.iter_errors(tomllib.loads(text) | change))


def test_methods_and_models_of_ones_own_have_keys_that_no_schema_knows(validator):
    text = example_scenarios()["quickstart"].read_text(encoding="utf-8")
    own = {"plugins": ["mine.py"], "method": [{"name": "mine", "depth": 3}]}
    assert not list(validator.iter_errors(tomllib.loads(text) | own))


@pytest.mark.parametrize(
    ("key", "told"),
    [
        ("geometry", "# labels.geometry"),
        ("labels.geometry", "all mistakes cost the same"),
        ("method.knot", "[aggregation]"),
        ("[clients]", "count = (required)"),
        ("teacher.epochs", 'model = "bow"'),
    ],
)
def test_a_key_is_explained_wherever_it_stands(capsys, key, told):
    schema(key)
    assert told in capsys.readouterr().out


def test_an_unknown_key_is_answered_with_the_nearest():
    with pytest.raises(ScenarioError, match=r"Try 'labels\.geometry'|Try 'geometry'"):
        schema("geometri")


def test_an_unknown_key_is_answered_with_the_whole_list_too():
    with pytest.raises(ScenarioError, match=r"Try .*`fedkd schema`, which lists all"):
        schema("nonsense")
