"""Input paths are relative to the scenario file, and overrides to the working directory."""

import shutil
import tomllib
from contextlib import chdir
from pathlib import Path

import pandas as pd
import pytest
import tomli_w

import fedkd
from fedkd.app.binding.python_inputs import open_scenario
from fedkd.app.scenario.load import load_scenario, set_value
from fedkd.app.sweep.sweep_plan import plan_sweep
from fedkd.errors import ScenarioError
from fedkd.results.stored_settings import flatten_keys
from tests.errors import raises, run_cli
from tests.tiny_bert import write_tiny_bert

FILE = Path("project/s.toml")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    FILE.parent.mkdir()
    rows = (f"it was {c} on day {i},{c}\n" for i in range(100) for c in ("good", "bad"))
    Path("project/data.csv").write_text("text,label\n" + "".join(rows))


def write(changes=None):
    model = {"epochs": 1, "num_features": 256}
    values = {
        "name": "s",
        "data": {
            "source": "data.csv",
            "transfer": {"from": "train", "max_samples": 40},
        },
    }
    values |= {"clients": {"count": 2}, "method": [{"name": "cross-entropy"}]}
    values |= {"teacher": dict(model), "student": dict(model), "run": {"baselines": False}}
    for key, value in (changes or {}).items():
        set_value(values, key, value)
    FILE.write_text(tomli_w.dumps(values))
    return FILE


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("data.source", "x.py"),
        ("data.source", ["x.py"]),
        ("data.source", {"train": "x.py"}),
        ("data.transfer.source", "x.py"),
        ("server.source", "x.py"),
        ("server.model_path", "x.py"),
        ("run.parent", "x.py"),
        ("labels.matrix", "x.py"),
        ("labels.encoder", "x.py"),
        ("plugins", ["x.py"]),
        ("student.name", "x.py"),
        ("teacher.override", [{"clients": [0], "name": "x.py"}]),
        ("topics.encoder", "x.py"),
        ("topics.teacher.override", [{"clients": [0], "encoder": "x.py"}]),
    ],
)
def test_input_paths_are_relative_to_scenario_file_not_working_directory(key, value, monkeypatch):
    monkeypatch.setattr("fedkd.app.scenario.load.inherit_in_simulation", lambda values: None)
    topics = {"teacher": None, "student": None, "method": None} if key.startswith("topics.") else {}
    write({key: value, **topics})
    Path("x.py").touch()
    with raises(ScenarioError, code="path_in_working_dir", value="x.py", suggestion="../x.py"):
        load_scenario(FILE)
    Path("project/x.py").touch()
    scenario = load_scenario(FILE)
    (path,) = (v for _, v in flatten_keys(scenario.model_dump(mode="json")) if "x.py" in str(v))
    assert Path(path[0] if isinstance(path, list) else path).samefile("project/x.py")
    with chdir(shutil.copytree("project", "copy")):
        assert load_scenario("s.toml").config_hash == scenario.config_hash


def test_dataset_and_model_names_are_not_resolved_as_paths():
    Path("project/sst2").mkdir()
    sources, teacher = ("sst2", "hub:a/b@v1.0"), {"model": "frozen", "name": "a/sst2"}
    write({"data.source": sources, "teacher": teacher, "labels.encoder": "a/b-v1.5"})
    scenario = load_scenario(FILE)
    assert (scenario.data.source, scenario.labels.encoder) == (sources, "a/b-v1.5")
    assert scenario.teacher.settings["name"] == "a/sst2"


def test_path_overrides_are_relative_to_the_working_directory():
    expected = load_scenario(write())
    assert load_scenario(FILE, ["data.source=project/data.csv"]) == expected
    for source in (FILE, expected):
        for overrides in ({"data": {}}, {"data": {"source": Path("project/data.csv")}}):
            with open_scenario(source, overrides) as scenario:
                assert scenario == expected


@pytest.mark.slow
def test_sweep_paths_are_relative_to_scenario_file_or_to_cwd_on_command_line():
    shutil.copy("project/data.csv", "data.csv")
    plan = plan_sweep(write({"sweep.grid": {"data.source": ["data.csv"]}}))
    trial = plan.trials[0]
    assert Path(trial.scenario.data.source).samefile("project/data.csv")
    plan = plan_sweep(write(), grid=['data.source=["data.csv"]'])
    assert Path(plan.trials[0].scenario.data.source).samefile("data.csv")


@pytest.mark.slow
def test_moved_project_reuses_its_results_until_the_data_change():
    folder = fedkd.run(write(), {"run.output_dir": "project/runs"}).folder
    with chdir(Path("project").rename("moved")):
        saved = load_scenario(f"runs/s/{folder.name}/0/scenario.toml")
        assert saved.folder().name == folder.name and Path(saved.data.source).samefile("data.csv")
        assert fedkd.run("s.toml").reused_seeds == (0,)
        Path("data.csv").write_text(Path("data.csv").read_text() + "awful,bad\n")
        assert fedkd.run("s.toml").reused_seeds == ()
        assert len(list(Path("runs/s").glob("*/0/DONE"))) == 2


@pytest.mark.slow
def test_sweep_runs_again_after_an_edit_or_on_request():
    def finish_times(**options):
        results = fedkd.sweep(write(), {"student.epochs": [1]}, **options)
        folder = results.trials[0].trial.scenario.folder()
        assert f"../{folder.name}/report.html" in results.report.read_text()
        return {file.stat().st_mtime_ns for file in Path("runs/s").glob("*/0/DONE")}

    first = finish_times()
    report = Path("runs/s/sweep/report.html").read_text()
    data = Path("project/data.csv")
    data.write_text(data.read_text() + "awful,bad\n")
    both = finish_times()
    assert first < both == finish_times()
    assert [file.read_text() for file in Path("runs/s").glob("sweep-*/report.html")] == [report]
    assert finish_times(fresh=True) > both


@pytest.mark.slow
def test_interrupted_fit_with_a_plugin_and_a_local_model_resumes_after_a_move(monkeypatch):
    class Interrupt(fedkd.Callback):
        def on_round_end(self, metrics):
            raise KeyboardInterrupt

    def fit(**options):
        monkeypatch.setattr("fedkd._utils.plugins._plugins", {})  # as in a new process
        overrides = {"plugins": ["plugin.py"], "teacher": {"model": "encoder", "name": "./bert"}}
        overrides["run.code_version"] = "1"
        algorithm = {"name": "fd", "rounds": 2, "epochs": 1}
        return fedkd.fit(
            [rows[:100], rows[100:]], algorithm=algorithm, overrides=overrides, **options
        )

    rows = pd.read_csv("project/data.csv")
    Path("project/plugin.py").touch()
    Path("project/bert").mkdir()
    write_tiny_bert(Path("project/bert"), ["it was good", "it was bad"])
    with chdir("project"), pytest.raises(KeyboardInterrupt):
        fit(callbacks=[Interrupt()])
    with chdir(Path("project").rename("moved")):
        (started,) = Path("runs/fit").glob("*/0")
        assert fit().seeds[0].root.samefile(started)


def test_init_writes_paths_relative_to_the_new_file():
    run_cli("init", "project/data.csv", "configs/new.toml")
    values = tomllib.loads(Path("configs/new.toml").read_text())
    assert values["data"]["source"] == "../project/data.csv"
