"""Properties of the configuration hash."""

import tomllib
from typing import Any

import pytest

from fedkd.app.scenario import config_hash
from fedkd.app.scenario.load import dump_scenario, example_scenarios, load_scenario, parse_scenario
from fedkd.models.bow.model import BagOfWords

BASE: dict[str, Any] = {
    "name": "any",
    "data": {"source": "generated:moods"},
    "clients": {"count": 2},
    "method": [{"name": "knot"}],
}


def hash_of(changes: dict[str, Any]) -> str:
    return parse_scenario(BASE | changes).config_hash


@pytest.mark.parametrize("name", example_scenarios())
def test_config_hash_survives_saving_and_loading(name):
    scenario = load_scenario(name)
    saved = parse_scenario(tomllib.loads(dump_scenario(scenario)))
    assert saved.config_hash == scenario.config_hash


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({}, {"seeds": [1, 2], "run": {"output_dir": "elsewhere", "backend": "ray"}}),
        ({}, {"sweep": {"grid": {"student.epochs": [1, 2]}}}),
        ({}, {"release": {"encoding": "float16"}, "student": {"solver": BagOfWords().solver}}),
        ({}, {"student": {"num_features": BagOfWords().num_features}}),
        ({"teacher": {"epochs": 2, "patience": 1}}, {"teacher": {"patience": 1, "epochs": 2}}),
        ({"teacher": {"learning_rate": 1}}, {"teacher": {"learning_rate": 1.0}}),
        (
            {"privacy": {"epsilon": 3, "mechanism": {"name": "dp-sgd", "max_grad_norm": 1}}},
            {"privacy": {"epsilon": 3.0, "mechanism": {"name": "dp-sgd", "max_grad_norm": 1.0}}},
        ),
    ],
)
def test_equivalent_configurations_have_the_same_hash(first, second):
    assert hash_of(first) == hash_of(second)


def test_settings_that_change_results_change_the_hash():
    changes = [
        {},
        {"student": {"epochs": BagOfWords().max_epochs}},  # selects minibatch training
        {"run": {"chunk_size": 7}},
        {"student": {"epochs": 2}},
        {"teacher": {"epochs": 2}},
        {"teacher": {"override": [{"clients": [0], "epochs": 2}]}},
        {"teacher": {"override": [{"clients": [1], "epochs": 2}]}},
        {"method": [{"name": "knot", "weights": "bias"}]},
        {"privacy": {"mechanism": {"name": "dp-sgd"}}},
        {"algorithm": {"clients_per_round": 1}},
        {"algorithm": {"client_fraction": 0.9}},
    ]
    assert len(set(map(hash_of, changes))) == len(changes)


def test_file_format_version_changes_the_config_hash(monkeypatch):
    before = hash_of({})
    monkeypatch.setattr(config_hash, "FORMAT_VERSION", -1)
    assert hash_of({}) != before
