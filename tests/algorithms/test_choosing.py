"""One list, ``[[algorithm]]``, chooses and configures the algorithms."""

import math
import tomllib
from itertools import product

import pytest
from torch import nn

import fedkd
from fedkd import load_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.bound import lacks_bound_choice
from fedkd.app.scenario.load import dump_scenario, parse_scenario
from fedkd.errors import ModelError, ScenarioError
from tests.algorithms.copies import PUBLIC, scenario, settings
from tests.end_to_end.small import write_scenario
from tests.errors import raises


@pytest.mark.parametrize(
    "override",
    [
        "algorithm.rounds=2",
        "algorithm.0.rounds=2",
        "algorithm={rounds=2}",
        "algorithm=[{rounds=2}]",
    ],
)
@pytest.mark.parametrize(
    ("privacy", "name"), [([], "anchored"), (["privacy.epsilon=8"], "votes")], ids=["exact", "dp"]
)
def test_rounds_are_counted_and_bounded_without_a_name(override, privacy, name):
    overrides = [override, "algorithm.bounded=true", *privacy]
    algorithm = load_scenario("heart-disease", overrides).plan.algorithm
    assert (algorithm.name, algorithm.rounds, algorithm.bounded) == (name, 2, True)


def test_each_algorithm_has_its_own_experiments_which_can_be_saved(tmp_path):
    algorithms = ["fd", "one-shot", {"display_name": "short", "rounds": 2}, "fedmd"]
    listed = scenario(tmp_path, PUBLIC | {"algorithm": algorithms, "method": ["kd", "lelp"]})
    rows = [(e.plan.algorithm.name, [m.key for m in e.plan.methods]) for e in listed.experiments]
    assert [(name, [key.split("/")[:2] for key in keys]) for name, keys in rows] == [
        ("one-shot", [["one-shot", "kd"], ["one-shot", "lelp"]]),
        ("anchored", [["short", "kd"]]),
        ("anchored", [["short", "lelp"]]),
        ("fedmd", [["fedmd"]]),
        ("fd", []),
    ]
    for saved in (listed, *listed.experiments):
        loaded = parse_scenario(tomllib.loads(dump_scenario(saved)))
        assert loaded.config_hash == saved.config_hash


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"algorithm": ["one-shot", {"name": "fd", "epoch": 1}]}, "algorithm.1.epoch"),
        ({"algorithm": ["fd", {"name": "one-shot", "rounds": 2}]}, "algorithm.1.rounds"),
        ({"algorithm": ["fedmd", "fedmd"]}, "algorithm.1"),
        ({"algorithm": "fedmd", "method": "kd"}, "method"),
        ({"algorithm": ["fedmd", "fd"], "method": "kd"}, "method"),
        ({"algorithm": "fedmd", "aggregation.prior_strength": 0.5}, "aggregation.prior_strength"),
        ({"algorithm": "knot"}, "algorithm.name"),
        ({"algorithm": "word-queries"}, "algorithm.name"),
        ({"method": "fedmd"}, "method.0.name"),
        ({"algorithm": ["one-shot", "anchored"], "server.warm_start": True}, "algorithm.1.name"),
        (
            {"algorithm": ["one-shot", "fd"], "privacy.statistics_only": False},
            "privacy.statistics_only",
        ),
    ],
)
def test_check_names_the_table_that_cannot_run(changes, key, tmp_path):
    with raises(ScenarioError, key=key):
        make_plan(scenario(tmp_path, PUBLIC | changes))


def test_each_anchored_algorithm_of_a_job_states_its_bound(tmp_path):
    stated = [{"bounded": False}, "one-shot"]
    assert not lacks_bound_choice(scenario(tmp_path, {"algorithm": stated}))
    assert lacks_bound_choice(scenario(tmp_path, {"algorithm": [*stated, "anchored"]}))


@pytest.mark.slow
def test_privacy_plot_has_a_curve_for_each_algorithm(tmp_path):
    changes = PUBLIC | {"privacy.mechanism": {"name": "dp-sgd", "steps": 5}}
    changes["algorithm"] = ["one-shot", {"name": "fedmd", "rounds": 2}]
    file = write_scenario(tmp_path / "both.toml", scenario(tmp_path, changes))
    result = fedkd.sweep(file, {"privacy.epsilon": [2, 8]})
    points = {(p.model, p.x) for p in result.curves.points if p.kind == "method"}
    assert points == set(product(("one-shot", "fedmd"), (2, 8, math.inf)))


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["no bias", "activation"])
@pytest.mark.usefixtures("small_clusters")
def test_check_refuses_a_module_whose_head_fedproto_cannot_replace(ending, tmp_path):
    def network(num_features, num_classes):
        head = nn.Linear(8, num_classes, bias=ending != "no bias")
        last = [nn.Tanh()] if ending == "activation" else []
        return nn.Sequential(nn.Linear(num_features, 8), nn.ReLU(), head, *last)

    fedkd.plan(settings(tmp_path), {"algorithm": "fd"}, teachers=network)
    with raises(ModelError, code="no_linear_head"):
        fedkd.plan(settings(tmp_path), {"algorithm": "fedproto"}, teachers=network)
