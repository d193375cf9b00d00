"""The table has each row's true gradient steps and rounds, or says that they are unknown."""

import math
import re
import sys
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.models.training import checkpoints
from fedkd.models.training.optimizer import Optimizer
from tests.app.run import counted
from tests.app.run.counted import count_backward_passes
from tests.app.run.scores import CNN, skewed_digits
from tests.errors import run_cli

STEPS = ["client_steps", "server_steps"]
FD = {"name": "fd", "rounds": 2, "epochs": 1}
FEDMD = {"name": "fedmd", "rounds": 2, "digest_epochs": 1, "revisit_epochs": 1}
ANCHORED = {"name": "anchored", "rounds": 2}
SHORT = CNN | {"max_steps": 10}


def scenario(out, algorithm, **tables):
    """Return two clients, with a student if the algorithm has one."""
    if algorithm["name"] not in ("fd", "fedproto", "own-loop"):
        tables = {"method": "knot", "teacher": CNN | {"epochs": 3}} | tables
    settings = skewed_digits(out, algorithm, **tables)
    settings["plugins"] = [counted.__file__]
    if algorithm["name"] == "fedmd":  # It has its own loss.
        del settings["method"]
    return settings


def steps_of(result):
    """Return the steps of the only algorithm."""
    rows = result.table.drop(["local-only", "fedavg", "centralized"], errors="ignore")
    (steps,) = rows[STEPS].to_numpy().tolist()
    return steps


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        ANCHORED,
        FEDMD,
        FD | {"clients_per_round": 1},
        {"name": "fedproto", "rounds": 2, "epochs": 1, "dim": 8},
        {"name": "own-loop"},
    ],
    ids=lambda algorithm: algorithm["name"],
)
def test_steps_are_the_backward_passes_and_survive_the_cache(algorithm, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", str(tmp_path / "cache"))
    counts = count_backward_passes(monkeypatch)
    steps = steps_of(fedkd.run(scenario(tmp_path / "first", algorithm)))
    assert steps == [counts["clients"], counts["server"]] and counts["clients"]
    counts.clear()
    # Another `eval_every` makes this a new row, whose first models are still cached.
    again = fedkd.run(scenario(tmp_path / "second", algorithm), {"run.eval_every": 2})
    assert steps_of(again) == steps
    assert counts.total() < sum(steps) or algorithm not in (ANCHORED, FEDMD)


@pytest.mark.slow
def test_baselines_and_methods_have_their_own_steps(tmp_path, monkeypatch):
    counts = count_backward_passes(monkeypatch)
    baselines = [{"name": "local-only"}, {"name": "fedavg", "num_rounds": 2, "learning_rate": 0.1}]
    methods = [{"name": "knot"}, {"name": "cross-entropy"}]
    settings = scenario(tmp_path, {"name": "one-shot"}, baseline=baselines, method=methods)
    table = fedkd.run(settings).table[STEPS]
    assert table.loc["local-only"].tolist() == [counts["local-only"], 0]
    assert table.loc["fedavg"].tolist() == [counts["fedavg"], 0]
    assert table.loc["centralized"].tolist() == [0, 20]
    students = table.drop(["local-only", "fedavg", "centralized"])
    assert students.client_steps.tolist() == [counts["clients"]] * 2
    assert students.server_steps.sum() == counts["server"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "share"), [(ANCHORED, 0.5), (ANCHORED, 0.9), (FD, 0.7), (FEDMD, 0.7)]
)
def test_steps_are_the_same_after_an_interruption(algorithm, share, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoints, "MIN_INTERVAL", 0)
    monkeypatch.setattr(checkpoints, "MAX_OVERHEAD", math.inf)
    expected = steps_of(fedkd.run(scenario(tmp_path / "whole", algorithm)))
    remaining = iter(range(int(share * sum(expected))))
    step = Optimizer.step

    def interrupt(optimizer):
        if next(remaining, None) is None:
            raise KeyboardInterrupt
        step(optimizer)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(Optimizer, "step", interrupt)
        fedkd.run(scenario(tmp_path, algorithm))
    assert steps_of(fedkd.run(scenario(tmp_path, algorithm))) == expected


@pytest.mark.slow
def test_stored_work_of_a_server_function_is_counted_once(tmp_path, monkeypatch):
    settings = scenario(tmp_path, {"name": "own-loop"}) | {"run.code_version": "1"}
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr("server.algorithm_outputs.write_arrays", Mock(side_effect=KeyboardInterrupt))
        fedkd.run(settings)
    counts = count_backward_passes(monkeypatch)
    clients, server = steps_of(fedkd.run(settings))
    assert counts == {"server": 4} and server == 3 + 4 and clients > 0


@pytest.mark.slow
@pytest.mark.parametrize("update", ["by-hand", "by-hand-and-train", "numpy"])
def test_steps_without_an_optimizer_are_unknown(update, tmp_path, capsys):
    result = fedkd.run(scenario(tmp_path, {"name": "own-loop", "update": update}))
    np.testing.assert_equal(steps_of(result), [np.nan, 7])
    run_cli("report", result.folder)
    assert re.search(r"^own-loop +1 +unknown +7 ", capsys.readouterr().out, re.MULTILINE)


def table_scenario(out, teacher, **tables):
    return {
        "data": {"source": "sklearn:digits", "max_samples": 300},
        "clients": {"count": 2},
        "teacher": teacher,
        "student": {"model": "mlp", "hidden_sizes": [8], "max_steps": 5},
        "algorithm": {"name": "one-shot"},
        "run": {"output_dir": str(out)},
    } | tables


@pytest.mark.slow
def test_steps_of_an_estimator_are_unknown(tmp_path):
    teacher = {"model": "sklearn", "estimator": "LogisticRegression"}
    settings = table_scenario(tmp_path, teacher, baseline=[{"name": "local-only"}])
    public = {"data.transfer": {"from": "train", "max_samples": 60, "num_augmented": 0}}
    table = fedkd.run(settings, public).table
    assert table.client_steps.iloc[:2].isna().all()
    assert table.server_steps.iloc[:2].tolist() == [0, 5]


@pytest.mark.slow
def test_each_iteration_of_lbfgs_is_a_step(tmp_path):
    linear = {"model": "mlp", "hidden_sizes": [], "max_steps": 7}
    settings = table_scenario(tmp_path, linear, baseline=[{"name": "local-only"}])
    assert fedkd.run(settings).table.client_steps["local-only"] == 2 * 7


@pytest.mark.slow
def test_steps_of_dp_sgd_are_those_of_its_optimizer(tmp_path, monkeypatch):
    calls = []
    sgd = sys.modules["torch.optim.sgd"]
    update = sgd.sgd
    monkeypatch.setattr(sgd, "sgd", lambda *a, **k: calls.append(update(*a, **k)))
    settings = table_scenario(tmp_path, {"model": "mlp", "hidden_sizes": []})
    changes = {
        "data.transfer": {"from": "train", "max_samples": 60, "num_augmented": 0},
        "run.baselines": False,
    }
    changes |= {"privacy.epsilon": 8, "privacy.mechanism.name": "dp-sgd"}
    assert steps_of(fedkd.run(settings, changes))[0] == len(calls) > 0


@pytest.mark.slow
def test_rounds_include_a_plugins_own_steps_after_its_teachers(tmp_path):
    result = fedkd.run(scenario(tmp_path, {"name": "late-steps"}, teacher=SHORT))
    assert result.table.rounds.iloc[0] == 1 + 2


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("algorithm", [FEDMD, {"name": "own-loop"}], ids=["fedmd", "own-loop"])
def test_steps_are_the_same_on_ray(algorithm, tmp_path):
    inline = fedkd.run(scenario(tmp_path / "inline", algorithm))
    ray = fedkd.run(scenario(tmp_path / "ray", algorithm), {"run.backend": "ray"})
    pd.testing.assert_frame_equal(ray.table[STEPS], inline.table[STEPS])
