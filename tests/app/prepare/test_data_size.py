"""The check of data sizes against the memory of this machine."""

import resource
from contextlib import nullcontext

import numpy as np
import pandas as pd
import pytest

from fedkd._utils.resource_limits import memory_limit
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.errors import ScenarioError
from tests.cache.tiny import TOPICS, tiny
from tests.errors import raises

NO_BOW = {"teacher.num_features": None, "student.num_features": None}
MLP = {"model": "mlp", "hidden_sizes": [8], "max_steps": 2}


def table(folder):
    values = np.random.default_rng(0).normal(size=(400, 3))
    frame = pd.DataFrame(values, columns=list("abc")).assign(label=values[:, 0] > 0)
    frame.to_csv(folder / "data.csv", index=False)
    return NO_BOW | {"data.input_type": "table", "teacher": dict(MLP), "student": dict(MLP)}


@pytest.mark.parametrize("command", [make_plan, run_scenario])
@pytest.mark.parametrize(
    ("key", "public"), [("data.transfer.max_samples", False), ("data.transfer.num_augmented", True)]
)
def test_too_many_generated_samples_are_refused_before_any_work(command, key, public, tmp_path):
    value = 10**11
    scenario = tiny(tmp_path, table(tmp_path), {key: value}, public=public)
    with raises(ScenarioError, code="insufficient_memory", key=key, value=value):
        command(scenario)
    assert not scenario.folder().parent.exists()


@pytest.mark.slow
@pytest.mark.parametrize("task", [{}, TOPICS])
def test_file_larger_than_the_memory_is_not_read(task, tmp_path, monkeypatch):
    with (tmp_path / "data.csv").open("wb") as file:
        file.truncate(600_000_000)  # It takes no space, and reading it would fail.
    monkeypatch.setenv("FEDKD_MEMORY_GB", "0.5")
    with raises(ScenarioError, code="insufficient_memory", key="data.source"):
        make_plan(tiny(tmp_path, task))


@pytest.mark.parametrize("command", [make_plan, run_scenario])
def test_small_file_with_too_many_columns_is_refused_before_any_work(
    command, tmp_path, monkeypatch
):
    settings = table(tmp_path) | {"data.transfer.max_samples": 100_000}
    monkeypatch.setenv("FEDKD_MEMORY_GB", "0.7")
    make_plan(tiny(tmp_path, settings))
    values = np.random.default_rng(0).integers(2, size=(100, 40))
    pd.DataFrame(values).add_prefix("x").assign(label=values[:, 0]).to_csv(
        tmp_path / "data.csv", index=False
    )
    scenario = tiny(tmp_path, settings)
    with raises(ScenarioError, code="insufficient_memory", key="data.source"):
        command(scenario)
    assert not scenario.folder().parent.exists()


def test_address_space_limit_counts(monkeypatch):
    limits = {resource.RLIMIT_AS: (12345, resource.RLIM_INFINITY)}
    monkeypatch.setattr(resource, "getrlimit", limits.get)
    assert memory_limit() == 12345


@pytest.mark.parametrize("value", ["16G", "0", "nan"])
def test_invalid_memory_setting_is_refused(value, monkeypatch):
    monkeypatch.setenv("FEDKD_MEMORY_GB", value)
    with raises(ScenarioError, key="FEDKD_MEMORY_GB", value=value):
        memory_limit()


def test_bag_of_words_with_too_many_classes_is_refused_before_any_work(tmp_path, monkeypatch):
    letters = np.random.default_rng(0).choice(list("abcdefghijklmnop"), (800, 3, 5))
    texts = [" ".join(map("".join, words)) for words in letters]
    settings = NO_BOW | {"student.epochs": None, "data.transfer.max_samples": 300}
    scenario = tiny(tmp_path, settings, public=True)
    monkeypatch.setenv("FEDKD_MEMORY_GB", "0.61")
    for num_classes, fits in ((2, True), (200, False)):
        rows = pd.DataFrame({"text": texts, "label": [f"c{i % num_classes}" for i in range(800)]})
        rows.to_csv(tmp_path / "data.csv", index=False)
        refusal = raises(ScenarioError, code="insufficient_memory", key="labels.keep", value=200)
        with nullcontext() if fits else refusal:
            make_plan(scenario)
