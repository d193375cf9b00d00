"""Forecasts of model fits and peak memory, against counted fits and allocated arrays."""

from __future__ import annotations

import resource

import numpy as np
import pandas as pd
import pytest

from fedkd._utils.memory_limit import cgroup_limits, memory_limit
from fedkd.app.experiment.runner import pending_seeds, run_scenario
from fedkd.app.report.results import read_result
from fedkd.app.tasks.task_type import make_plan
from fedkd.errors import ScenarioError
from fedkd.federation.privacy.dp_teacher import Anchor
from fedkd.models.training import trainer
from fedkd.models.training.anchored import AnchoredTask
from fedkd.pipeline import student, tuning
from tests.cache.tiny import PATE, TOPICS, complete, tiny, write_data
from tests.errors import raises
from tests.inputs.pictures import write_folder

SITES = {"data.domain_column": "site", "clients.partition.by": "domain"}
ONE_SHOT = {"data.transfer.from": "train", "rounds.protocol": "one-shot"}
NO_BOW = {"teacher.num_features": None, "student.num_features": None}
MLP = {"model": "mlp", "hidden_sizes": [8], "max_steps": 2}


@pytest.fixture
def fits(monkeypatch):
    """Record every call of the functions that train a model."""
    calls = []

    def record(owner, name):
        original = getattr(owner, name)

        def recorded(*args, **kwargs):
            calls.append(kwargs.get("progress") or name)
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, recorded)

    record(trainer, "fit")
    record(student, "fit_student")
    record(tuning, "fit_student")
    record(AnchoredTask, "_fit")
    record(Anchor, "teach")
    return calls


def table(folder):
    values = np.random.default_rng(0).normal(size=(400, 3))
    frame = pd.DataFrame(values, columns=list("abc")).assign(label=values[:, 0] > 0)
    frame.to_csv(folder / "data.csv", index=False)
    return NO_BOW | {"data.input_type": "table", "teacher": dict(MLP), "student": dict(MLP)}


@pytest.mark.parametrize(
    "changes",
    [
        SITES | {"rounds.count": 1},
        {"data.transfer.from": "train", "rounds.count": 2, "baseline": [{"name": "local-only"}]},
        ONE_SHOT | {"method": [{"name": "lelp"}, {"name": "kd"}], "teacher.hidden_size": 32},
        {"privacy.epsilon": 8.0, "rounds.count": 2},
        {"privacy.statistics_only": True, "run.baselines": False},
        PATE,
    ],
    ids=["sites", "public", "tuning", "dp-rounds", "statistics", "pate"],
)
def test_forecast_equals_the_counted_fits(changes, fits, tmp_path):
    write_data(tmp_path / "data.csv", size=400)
    scenario = tiny(tmp_path, {"teacher.max_steps": 2}, changes)
    plan = make_plan(scenario)
    assert not fits
    complete(scenario)
    assert plan.num_fits == len(fits), (plan.fits, fits)


@pytest.mark.usefixtures("blank_charts", "cross_validation")
def test_forecast_counts_the_folds_of_one_seed_and_method(fits, tmp_path):
    write_data(tmp_path / "data.csv", size=90)
    methods = [{"name": "cross-entropy"}, {"name": "cross-entropy", "display_name": "second"}]
    changes = {"data.test_size": 0.5, "rounds.count": 1, "seeds": [0, 1], "method": methods}
    scenario = tiny(tmp_path, SITES, {"teacher.max_steps": 2}, changes)
    plan = make_plan(scenario)
    run_scenario(scenario)
    assert plan.num_fits == len(fits)
    assert plan.num_fold_fits == sum(plan.fits.values()) - plan.fits["baselines"] - 1


def test_default_run_only_lacks_the_fits_of_rounds_that_it_skips(fits, tmp_path):
    scenario = tiny(tmp_path, table(tmp_path))
    num_skipped = 5 - read_result(complete(scenario)).rounds[-1]["round"]
    assert make_plan(scenario).num_fits == len(fits) + num_skipped * (3 + 1)


def test_consensus_round_counts_digest_and_revisit_as_one_fit(fits, tmp_path):
    rounds = {"rounds": {"protocol": "consensus", "count": 2}, "teacher.max_steps": 2}
    scenario = tiny(tmp_path, rounds, public=True)
    complete(scenario)
    assert make_plan(scenario).num_fits == len(fits) - 3, fits


@pytest.mark.usefixtures("blank_charts")
def test_deep_models_are_trained_again_only_on_request(fits, tmp_path):
    sources = [tmp_path / "north", tmp_path / "south"]
    for seed, source in enumerate(sources):
        write_folder(source, 40, seed)
    cnn = {"model": "cnn", "channels": [2], "max_steps": 2}
    changes = (
        ONE_SHOT
        | NO_BOW
        | {
            "data.source": list(map(str, sources)),
            "data.input_type": "image",
            "clients": None,
            "aggregation.instance_weights": "none",
            "teacher": cnn,
            "student": cnn,
        }
    )
    default = tiny(tmp_path, changes)
    result = read_result(run_scenario(default).seeds[0])
    assert len(fits) == make_plan(default).num_fits == 3  # two teachers and the student
    assert "teachers-mean" in result.baselines and not pending_seeds(default)

    asked = tiny(tmp_path, changes, {"run.baselines": True})
    assert len(default.plan.choices) == len(asked.plan.choices) + 2
    result = read_result(run_scenario(asked).seeds[0])
    assert "centralized" in result.baselines and result.sites
    assert len(fits) == make_plan(asked).num_fits


@pytest.mark.parametrize("command", [make_plan, run_scenario])
@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("data.transfer.max_samples", 10**11),
        ("student.hidden_sizes", [10**7, 10**7]),
        ("teacher.hidden_sizes", [10**7, 10**7]),
    ],
)
def test_job_that_cannot_fit_is_stopped_before_any_work(command, key, value, tmp_path):
    scenario = tiny(tmp_path, table(tmp_path), {key: value})
    with raises(ScenarioError, code="insufficient_memory", key=key, value=value):
        command(scenario)
    assert not scenario.folder().parent.exists()


@pytest.mark.parametrize("command", [make_plan, run_scenario])
def test_topic_model_that_cannot_fit_is_stopped(command, tmp_path):
    key = "topics.student.hidden_sizes"
    with raises(ScenarioError, code="insufficient_memory", key=key):
        command(tiny(tmp_path, TOPICS, {key: [10**7, 10**7]}))


def test_file_larger_than_the_memory_is_not_read(tmp_path, monkeypatch):
    with (tmp_path / "data.csv").open("wb") as file:
        file.truncate(600_000_000)  # It takes no space, and reading it would fail.
    monkeypatch.setenv("FEDKD_MEMORY_GB", "0.5")
    with raises(ScenarioError, code="insufficient_memory", key="data.source"):
        make_plan(tiny(tmp_path))


def test_limit_below_the_libraries_blames_no_scenario_key(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDKD_MEMORY_GB", "0.1")
    with raises(ScenarioError, code="insufficient_memory", key="FEDKD_MEMORY_GB"):
        make_plan(tiny(tmp_path))


def test_address_space_limit_counts(monkeypatch):
    limits = {resource.RLIMIT_AS: (12345, resource.RLIM_INFINITY)}
    monkeypatch.setattr(resource, "getrlimit", limits.get)
    assert memory_limit() == 12345


@pytest.mark.parametrize(("factor", "is_warned"), [(1.5, True), (2.5, False)])
def test_job_near_the_limit_gets_a_warning(factor, is_warned, tmp_path, monkeypatch):
    scenario = tiny(tmp_path, {"run.num_workers": 3})
    limit = factor * make_plan(scenario).peak_memory_bytes
    monkeypatch.setenv("FEDKD_MEMORY_GB", str(limit / 1e9))
    plan = make_plan(scenario)
    keys = [note.details["key"] for note in plan.warnings if note.code == "low_memory"]
    assert keys == ["run.num_workers"] * is_warned
    assert plan.memory_limit_bytes == pytest.approx(limit)


def test_forecast_grows_by_the_weights_gradients_and_adam_moments(tmp_path):
    changes = table(tmp_path)
    small = make_plan(tiny(tmp_path, changes))
    large = make_plan(tiny(tmp_path, changes, {"student.hidden_sizes": [2000, 2000]}))
    expected = 4 * np.empty((2000, 2000), np.float32).nbytes
    assert large.peak_memory_bytes - small.peak_memory_bytes == pytest.approx(expected, rel=0.2)


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"memory.max": "max"}, []),
        ("0::/job/step", {"job/memory.max": "500", "job/step/memory.max": "900"}, [900, 500]),
        ("5:cpu:/\n4:memory:/docker/abc", {"memory/memory.limit_in_bytes": "700"}, [700]),
    ],
)
def test_cgroup_limits_include_those_of_ancestors(membership, files, expected, tmp_path):
    contents = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in (contents | {"proc/self/cgroup": membership}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert list(cgroup_limits(tmp_path)) == expected


@pytest.mark.parametrize("value", ["16G", "0", "nan"])
def test_invalid_memory_setting_is_refused(value, monkeypatch):
    monkeypatch.setenv("FEDKD_MEMORY_GB", value)
    with raises(ScenarioError, key="FEDKD_MEMORY_GB", value=value):
        memory_limit()
