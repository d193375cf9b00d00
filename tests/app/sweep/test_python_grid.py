"""A sweep in Python accepts the objects of ``fedkd.run``, and shares results with the command."""

from functools import partial
from pathlib import Path

import pandas as pd
import pytest
from flwr_datasets.partitioner import IidPartitioner
from sklearn.linear_model import LogisticRegression
from torch import nn

import fedkd
from fedkd._utils.session import open_session
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.scenario.algorithm import has_default_method
from fedkd.app.scenario.load import load_scenario
from fedkd.app.sweep.python_grid import plan_python_sweep
from fedkd.app.sweep.sweep_plan import plan_sweep
from fedkd.errors import ArgumentError, ScenarioError
from fedkd.methods.kd import KD
from tests.errors import raises

BASE = {
    "data": {"source": "sklearn:digits", "max_samples": 60},
    "data.transfer": {"from": "train", "max_samples": 20},
    "clients.count": 2,
    "algorithm": "one-shot",
    "teacher": {"model": "mlp", "max_steps": 1},
    "student": {"model": "mlp", "max_steps": 1},
    "run": {"baselines": False, "code_version": "1"},
}
PLUGIN = """
import fedkd, torch
for name in ("first", "second"):
    fedkd.register(lambda num_classes: torch.nn.Linear(64, num_classes), name)
"""
FILE = """
name = "s"
plugins = ["plugin.py"]
run.code_version = "1"
data = { source = "sklearn:digits", max_samples = 60, input_type = "table" }
clients.count = 2
teacher = { model = "module", factory = "first" }
student = { model = "module", factory = "first" }
"""


class Mine(KD):
    pass


def net(num_classes, width=1):
    return nn.Sequential(nn.Linear(64, width), nn.Linear(width, num_classes))


def uniform(samples):
    return pd.DataFrame(0.5, range(len(samples)), ["even", "odd"])


def plan(grid, scenario=BASE):
    with open_session():
        return plan_python_sweep(scenario, grid, None).trials


@pytest.fixture(autouse=True)
def _own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.slow
def test_each_trial_trains_its_own_module_even_if_the_grid_changes_within_a_version():
    for widths in ([2], [3, 2]):
        results = fedkd.sweep(BASE, {"student.model": [partial(net, width=w) for w in widths]})
    assert list(results.table["student.model"].unique()) == ["net(width=3)", "net(width=2)"]
    students = [fedkd.load_student(entry.trial.folders[0].root) for entry in results.trials]
    assert [student.module_[0].out_features for student in students] == [3, 2]
    assert len(list(Path("runs").glob("*/*/0/DONE"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "values", "labels"),
    [
        ("student", [lambda: net(2), lambda: net(2, 2)], ["lambda #1/2", "lambda #2/2"]),
        ("teachers", [partial(uniform), partial(uniform)], ["uniform #1/2", "uniform #2/2"]),
        ("teacher", [LogisticRegression(C=2), None], ["LogisticRegression(C=2)", "none"]),
        ("method", [Mine, Mine(temperature=9.0)], ["Mine", "Mine(temperature=9.0)"]),
    ],
)
def test_objects_in_a_grid_give_labeled_trials_with_their_own_directories(key, values, labels):
    trials = plan({key: values})
    assert [trial.params[key] for trial in trials] == labels
    assert len({trial.scenario.config_hash for trial in trials}) == 2


@pytest.mark.slow
def test_label_hides_a_path_and_swept_students_share_their_teacher():
    students = [partial(lambda file: net(2), f"/secret/{name}") for name in "ab"]
    first, second = plan({"student": students}, BASE | {"teacher": net})
    assert "secret" not in first.name
    assert first.scenario.teacher == second.scenario.teacher


def test_grid_refuses_partitioners():
    with raises(ArgumentError, key="clients.partition"):
        plan({"clients.partition": [IidPartitioner(2)]})


@pytest.mark.slow
def test_python_and_the_command_line_resolve_the_names_of_a_plugin_alike():
    Path("plugin.py").write_text(PLUGIN)
    Path("s.toml").write_text(FILE)
    (expected,) = plan_sweep("s.toml", grid=["student.factory=['second']"]).trials
    (trial,) = plan({"student.factory": ["second"]}, "s.toml")
    assert trial.scenario.folder() == expected.scenario.folder()
    assert has_default_method(trial.scenario.method)  # A chosen one has further warnings.
    with open_scenario("s.toml", None) as scenario:
        assert scenario.folder() == load_scenario("s.toml").folder()


def test_unknown_key_of_a_module_points_to_its_factory():
    with raises(ScenarioError, key="student.width", code="unknown_key", mentions="partial"):
        plan({"student.width": [2]}, BASE | {"student": net})
