"""What ``runs/NAME`` stands for, what is computed again, and what survives that."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

import fedkd
from fedkd._utils.file_hashes import hash_directory
from fedkd._utils.files import read_json, write_json
from fedkd.app.cli.app import app, main
from fedkd.app.run import runner
from fedkd.app.run.job_export import export_job
from fedkd.app.scenario.load import load_scenario
from fedkd.errors import DataError, EngineError, FedkdError
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.run_lookup import LAST_RUN_FILE, completed_seeds, find_ledger_dirs
from tests.app.run.project import NAME, TEXTS, predict, run, write_project
from tests.errors import raises

DP = {"privacy": {"epsilon": 50.0, "mechanism": {"name": "pate", "num_teachers": 2}}}
FUNCTION = {"model": "callable", "function": f"{__name__}:read_answer"}
CONSENSUS = {"name": "consensus", "rounds": 2}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDKD_CACHE")
    write_project()
    answer("a")


def answer(label):
    write_json(Path("answer.json"), dict.fromkeys("abc", 0.1) | {label: 0.8})


def read_answer(texts):
    """A teacher that depends on a file which fedkd does not know."""
    probs = read_json(Path("answer.json"))
    return [probs if text < "zd" else dict.fromkeys("abc", 1 / 3) for text in texts]


def use_function(version=None):
    text = Path("study.toml").read_text()
    table = "".join(f"{key} = {json.dumps(value)}\n" for key, value in FUNCTION.items())
    start, end = text.index("[teacher]"), text.index("[student]")
    Path("study.toml").write_text(f"{text[:start]}[teacher]\n{table}{text[end:]}")
    return {"run.code_version": version} if version else {}


@contextmanager
def interrupted(module=runner, name="_simulate"):
    def interrupt(*_, **__):
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt) as caught:
        patch.setattr(module, name, interrupt)
        yield caught


@pytest.mark.slow
def test_name_is_the_last_requested_run_and_never_another_one():
    plain = run()
    with raises(FedkdError):
        run({"data.label_column": "missing"})
    assert completed_seeds(NAME.absolute()) == plain.seeds
    with interrupted():
        run(DP)
    with raises(DataError, code="ambiguous_run", mentions=plain.folder.name):
        predict()
    assert not (NAME / "report.html").exists()
    private = run(DP)
    for changes, expected, epsilon in (({}, plain, None), (DP, private, 50.0)):
        assert run(changes).reused_seeds == (0,)
        (seed,) = completed_seeds(NAME.absolute())
        assert [seed.root] == [expected.seeds[0].root] == find_ledger_dirs(NAME.absolute())
        notices = export_job(seed, Path(f"job-{epsilon}"))
        assert [n.details["epsilon"] for n in notices if n.code == "guarantee"] == [epsilon]
    trial = fedkd.sweep("study.toml", {"student.max_steps": [1]}).trials[0].trial
    assert completed_seeds(NAME.absolute()) == private.seeds
    assert (NAME / "report.html").read_text() == private.report.read_text()

    shutil.rmtree(private.folder)
    with raises(DataError, code="ambiguous_run", mentions=plain.folder.name):
        predict()
    (NAME / LAST_RUN_FILE).unlink()
    with raises(DataError, code="ambiguous_run", mentions=trial.scenario.folder().name):
        predict()
    shutil.rmtree(trial.scenario.folder())
    assert completed_seeds(NAME.absolute()) == plain.seeds


@pytest.mark.slow
def test_zipped_run_loads_and_runs_again(monkeypatch):
    def describe(results):
        students = [predict(method=name) for name in (None, "consensus", "one-shot")]
        return students, [m.predict_proba(TEXTS).tolist() for m in results.client_models.values()]

    rows = {"algorithm": [CONSENSUS, {"name": "one-shot"}]}
    expected = describe(run(rows))
    with interrupted(runner, "_finish_experiment"):
        run({"name": "unfinished", "algorithm": CONSENSUS, "seeds": [1]})
    shutil.unpack_archive(shutil.make_archive("backup", "zip", "runs"), "copy/runs")
    monkeypatch.chdir("copy")
    write_project()
    assert not any(path.is_symlink() for path in NAME.rglob("*"))
    assert predict() == expected[0][0]
    assert describe(run(rows)) == describe(run(rows, fresh=True)) == expected
    assert run({"name": "unfinished", "algorithm": CONSENSUS, "seeds": [1]}).student


@pytest.mark.slow
def test_fresh_run_overwrites_nothing_and_resumes_by_its_version():
    pinned = use_function("1")
    first = run(pinned).folder
    stale = predict()
    before = hash_directory(first, "")
    answer("b")
    with interrupted(runner, "_finish_experiment") as caught:
        run(pinned, fresh=True)
    (advice,) = caught.value.__notes__
    (student,) = set(NAME.resolve().glob("*/0/students/*")) - set(first.glob("0/students/*"))
    expected = predict(student)
    answer("c")
    resumed = run(json.loads(re.search("{.*}", advice)[0]))
    assert predict(resumed.folder) == expected != stale
    assert hash_directory(first, "") == before


@pytest.mark.slow
@pytest.mark.parametrize("command", ["run --quiet", "sweep --grid student.max_steps=[2,3]"])
def test_interrupted_command_resumes_as_it_says(command, monkeypatch, capsys):
    use_function()
    arguments = [*command.split(), "study.toml"]
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(runner, "_finish_experiment", Mock(side_effect=KeyboardInterrupt))
        patch.setattr(sys, "argv", ["fedkd", *arguments])
        patch.setattr("fedkd.app.cli.app.tune_gc", lambda: None)
        main()
    at_start, at_end = re.findall(r"--set (run.code_version=(\w+))", capsys.readouterr().err)
    assert at_start == at_end
    (started,) = NAME.glob("*/0")
    expected = predict(next(started.glob("students/*")))
    answer("b")
    result = CliRunner().invoke(app, [*arguments, "--set", at_end[0]], catch_exceptions=False)
    assert at_end[1] in result.stderr  # A stated version is shown.
    assert predict(started) == expected


@pytest.mark.slow
@pytest.mark.parametrize("command", [None, "run", "sweep --grid student.max_steps=[3]"])
def test_finished_run_of_a_teacher_function_is_computed_again(command):
    use_function()
    for label in "ab":
        answer(label)
        if command:
            CliRunner().invoke(app, f"{command} study.toml", catch_exceptions=False)
        else:
            run()
    first, second = map(predict, NAME.glob("*/0"))
    assert first != second


@pytest.mark.slow
def test_any_run_closes_the_rows_that_an_earlier_fit_saved():
    Path("runs/.data", "0" * 16).mkdir(parents=True)
    run()
    assert not Path("runs/.data").stat().st_mode & 0o077


@pytest.mark.slow
def test_seeds_run_side_by_side_and_share_the_report(monkeypatch):
    def run_seeds(seeds):
        scenario = load_scenario(Path("study.toml"), [f"seeds={seeds}", "run.code_version=v1"])
        return runner.run_scenario(scenario)

    def start_other_jobs(*arguments, **options):
        monkeypatch.setattr(runner, "_simulate", simulate)
        with raises(EngineError, code="run_locked", mentions=str(os.getpid())):
            run_seeds([0])
        assert read_json(run_seeds([3]).folder / "summary.json")["seeds"] == [3]
        simulate(*arguments, **options)

    use_function()
    simulate = runner._simulate
    monkeypatch.setattr(runner, "_simulate", start_other_jobs)
    folder = run_seeds([0]).folder
    assert read_json(folder / "summary.json")["seeds"] == [0, 3]
    assert completed_seeds(NAME.absolute())[0] == RunDirectory(folder / "3")


@pytest.mark.soak
def test_job_array_with_one_version_gives_one_report():
    pinned = use_function("1") | {"run.baselines": True}
    code = "import fedkd\nfor _ in range(6): print(fedkd.run('study.toml', {}))"
    changes = [pinned | {"seeds": [seed]} for seed in range(3)]
    jobs = [subprocess.Popen([sys.executable, "-c", code.format(own)]) for own in changes]
    assert [job.wait() for job in jobs] == [0, 0, 0]
    (summary,) = NAME.glob("*/summary.json")
    assert read_json(summary)["seeds"] == [0, 1, 2]
