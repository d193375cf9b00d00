"""The speed benchmarks measure defaults, treat the peers fairly, and resume."""

import json

import pytest

from benchmarks.speed import __main__ as command
from benchmarks.speed import records, report
from benchmarks.speed.features import floors, session
from benchmarks.speed.features.catalog import FEATURES, INPUTS, Feature
from benchmarks.speed.peers.__main__ import layouts, summarize
from benchmarks.speed.processes import COSTS, ROOT, ProcessError, measure_process, python


def cost(wall, cpu=1.0):
    return dict.fromkeys(COSTS, 0.0) | {"wall_seconds": wall, "cpu_seconds": cpu}


def test_a_measured_process_inherits_no_tuning(tmp_path, monkeypatch):
    tuned = {"FEDKD_N_JOBS", "FEDKD_CACHE", "OPENBLAS_NUM_THREADS", "GLIBC_TUNABLES"}
    for name in (*tuned, "OMP_NUM_THREADS", "UNRELATED"):
        monkeypatch.setenv(name, "1")
    program = python("import json, os; print(json.dumps(dict(os.environ)))")
    _, output = measure_process(program, tmp_path, tmp_path / "other", OMP_NUM_THREADS="3")
    env = json.loads(output)
    assert not tuned & env.keys()
    assert (env["UNRELATED"], env["OMP_NUM_THREADS"]) == ("1", "3")
    assert env["PYTHONPATH"] == str(tmp_path / "other")


def test_a_failed_process_has_no_cost_and_shows_its_output(tmp_path):
    with pytest.raises(ProcessError, match="ZeroDivisionError"):
        measure_process(python("1 / 0"), tmp_path)


def test_a_peer_gets_the_layout_with_the_best_median_and_not_the_luckiest_run():
    walls = {1: (10, 10, 10), 2: (5, 12, 12)}
    runs = [{"tool": "fedkd"} | cost(wall) for wall in (4, 9, 3)]
    for workers, times in walls.items():
        runs += [{"tool": "Flower", "workers": workers} | cost(wall, workers) for wall in times]
    ours, flower = summarize(runs)
    assert (flower["workers"], flower["cpu_seconds"], flower["repeats"]) == (1, 1, 3)
    assert (ours["ratio"], flower["ratio"]) == (0.4, 1)


def test_peers_are_tried_on_one_core_and_on_all():
    assert layouts("Flower", 6) == [(1, 1), (2, 1), (4, 1), (6, 1)]
    assert layouts("pfl-research", 2) == [(1, 1), (1, 2), (2, 1)]
    assert layouts("pfl-research", 1) == [(1, 1)]


@pytest.mark.parametrize("feature", FEATURES.values(), ids=FEATURES)
def test_feature_names_what_exists(feature):
    assert callable(getattr(floors, feature.floor.partition("(")[0]))
    assert feature.data in (None, *INPUTS)
    compile(feature.python or "", feature.name, "exec")
    for interface in ("python", "cli"):
        if feature.after and feature.command(interface):
            assert FEATURES[feature.after].command(interface)


@pytest.fixture
def calls(monkeypatch):
    """Replace the processes by a list of their programs and directories."""
    made = []

    def measure(command, folder, checkout):
        program = command[2].splitlines()[-1]
        made.append((program, folder))
        if program == "fail":
            raise ProcessError(program)
        return cost(2.0 if checkout == ROOT else 8.0), ""

    features = {
        "train": Feature("train", "start()", python="train"),
        "use": Feature("use", "load()", python="use", after="train"),
        "broken": Feature("broken", "start()", python="fail"),
    }
    for module in (session, command, report):
        monkeypatch.setattr(module, "FEATURES", features)
    monkeypatch.setattr(session, "measure_process", measure)
    monkeypatch.setattr(session, "_code_hash", str)
    return made


@pytest.fixture
def output(tmp_path, monkeypatch):
    (page := tmp_path / "page.md").write_text("<!-- results:features -->\n<!-- end -->\n")
    monkeypatch.setattr(command, "OUTPUT", tmp_path / "runs")
    monkeypatch.setattr(records, "RESULTS", tmp_path)
    monkeypatch.setattr(report, "PAGE", page)
    return page


def own_programs(calls):
    return [program for program, _ in calls if "floors" not in program]


def test_benchmark_resumes_until_the_code_changes(calls, output, monkeypatch):
    command.main(["train"])
    command.main(["train"])
    assert own_programs(calls) == ["train"]
    command.main(["train", "--fresh"])
    monkeypatch.setattr(session, "_code_hash", lambda _: "edited")
    command.main(["train"])
    assert own_programs(calls) == ["train"] * 3


def test_a_feature_runs_in_the_directory_of_the_one_that_it_needs(calls, output):
    command.main(["use"])
    folders = dict(calls)
    assert own_programs(calls) == ["train", "use"]
    assert folders["train"] == folders["use"]


def test_saving_keeps_other_features_and_only_this_checkout(calls, output, tmp_path, capsys):
    (tmp_path / "other" / "fedkd").mkdir(parents=True)
    command.main(["use", "--save"])
    with pytest.raises(SystemExit, match="broken"):
        command.main(["broken", "train", "--save", "--against", str(tmp_path / "other")])
    assert "| 0.25 / 1.00 |" in capsys.readouterr().out
    stored = [r for r in records.read_records("features") if r["interface"] == "python"]
    assert {r["feature"]: r["wall_seconds"] for r in stored} == {"use": 2, "train": 2}
    assert all(record["release"] and record["machine"] for record in stored)
    assert "| `train` | 2.00 / 1.00 | 2.00 / 1.00 | 1.0 / 1.0 |" in output.read_text("utf-8")
