"""What ``runs/NAME`` stands for, what is computed again, and what survives that."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from typer.testing import CliRunner

import fedkd
from fedkd._utils.context_variables import set_temporarily
from fedkd._utils.files import hash_directory, read_json, write_json, write_text
from fedkd.app.cli.app import app
from fedkd.app.run import restart, runner
from fedkd.app.run.job_export import export_job
from fedkd.app.run.run_result import find_ledger_dirs
from fedkd.app.scenario.load import load_scenario
from fedkd.cache.scope import CACHE_SCOPE, CacheScope
from fedkd.cache.text_embeddings import cached_results
from fedkd.errors import DataError, EngineError, FedkdError
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.run_lookup import LAST_RUN_FILE, completed_seeds
from fedkd.results.seed_warnings import warning_code
from tests.app.run.project import NAME, TEXTS, predict, run, write_project
from tests.cache.tiny import TOPICS, computed, tiny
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

    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(module, name, interrupt)
        yield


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
@pytest.mark.parametrize("moment", [(runner, "_simulate"), (restart, "remove_if_empty")])
def test_interrupted_fresh_run_stays_fresh_and_updates_the_cache(moment):
    pinned = use_function("1")
    stale = predict(run(pinned).folder)
    answer("b")
    with interrupted(*moment):
        run(pinned, fresh=True)
    assert predict(run(pinned).folder) != stale
    later = run(pinned | {"name": "later"})
    assert predict(later.folder) == predict() and not computed(later.folder)


def test_interrupted_fresh_sweep_stays_fresh_for_the_trials_that_had_not_started():
    pinned = use_function("1")
    stale = predict(run(pinned).folder)
    answer("b")
    with interrupted():
        fedkd.sweep("study.toml", {"student.max_steps": [1, 3]}, pinned, fresh=True)
    fedkd.sweep("study.toml", {"student.max_steps": [3]}, pinned)
    assert predict() != stale


@pytest.mark.slow
def test_fresh_keeps_other_seeds_and_the_users_files():
    pinned = use_function("1")
    seed, other = (folder.root for folder in run(pinned | {"seeds": [0, 1]}).seeds)
    models = ["../approved", "student-calibrated", "students/mine"]
    notes = ["notes.json", "student/scores.json", "student/model.onnx", "clients/0000/notes.md"]
    for name in [*models, "student"]:
        fedkd.load_student(NAME).save(seed / name)
    for name in notes:
        write_text(seed / name, "mine")
    before = hash_directory(seed, *models, *notes), hash_directory(other, "result.json", "clients")
    old = predict()
    answer("b")
    results = run(pinned, fresh=True)
    after = hash_directory(seed, *models, *notes), hash_directory(other, "result.json", "clients")
    assert before == after and predict() != old
    (replaced,) = seed.glob("kept-*/students/*")
    assert predict(replaced) == old
    assert [getattr(text, "code", "") for text in results.warnings].count("outdated_export") == 4
    assert not list(run(pinned | {"name": "later"}).folder.rglob("notes.*"))


@pytest.mark.slow
def test_refused_fresh_run_deletes_nothing():
    pinned = use_function("1")
    (seed,) = run(pinned).seeds
    before = hash_directory(NAME, "")
    write_json(Path("answer.json"), {"unknown": 1.0})
    with raises(FedkdError):
        run(pinned, fresh=True)
    assert hash_directory(NAME, "") == before
    answer("a")
    write_json(seed.deployment, {})
    with raises(FedkdError, code="foreign_files"):
        run(pinned, fresh=True)
    assert seed.done


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        TOPICS,
        {"privacy": {"epsilon": 8.0, "secure_aggregation": True}},
        {"server.max_samples": 24, "algorithm": [CONSENSUS, {"name": "fd", "rounds": 1}]},
    ],
)
def test_clearing_recognizes_every_file_of_a_run(changes, tmp_path):
    Path("data.csv").unlink()
    (seed,) = runner.run_scenario(tiny(tmp_path, changes)).seeds
    students = [path.name for path in seed.students.iterdir()]
    restart.clear_seed(seed, CacheScope.draw(fresh=True), students, is_unversioned=False)
    left = [path.relative_to(seed.root) for path in seed.root.rglob("*") if not path.is_dir()]
    assert sorted(left) == [Path(".gitignore"), Path(restart.RESTART_FILE)]


def test_fresh_commands_embed_each_text_once():
    def embed(scope, value):
        with set_temporarily(CACHE_SCOPE, scope):
            return cached_results(Path("e.sqlite"), ["text"], lambda _: [value], 1)["text"]

    first, second, third = (CacheScope.draw(fresh=True) for _ in range(3))
    embed(CacheScope(), b"old")
    assert embed(first, b"new") == embed(second, b"new") == b"new"
    assert embed(first, b"unused") == embed(CacheScope(), b"unused") == b"new"
    assert embed(third, b"newer") == b"newer" and embed(first, b"again") == b"again"


@pytest.mark.slow
@pytest.mark.parametrize("command", [None, "run", "sweep --grid student.max_steps=[3]"])
def test_finished_run_of_a_teacher_function_is_computed_again(command):
    use_function()
    predictions = []
    for label in "ab":
        answer(label)
        if command:
            CliRunner().invoke(app, f"{command} study.toml", catch_exceptions=False)
        else:
            run()
        predictions.append(predict())
    assert predictions[0] != predictions[1]


@pytest.mark.slow
@pytest.mark.parametrize("fresh", [False, True])
def test_seeds_that_may_have_different_teachers_are_pointed_out(fresh):
    def is_mixed(seeds):
        result = run({"seeds": seeds}, fresh=fresh)
        is_printed = "mixed_teachers" in map(warning_code, result.warnings)
        assert ("run.code_version" in result.report.read_text("utf-8")) == is_printed
        return is_printed

    use_function()
    assert not is_mixed([0, 1])
    assert is_mixed([0])


@pytest.mark.slow
def test_any_run_closes_the_rows_that_an_earlier_fit_saved():
    Path("runs/.data", "0" * 16).mkdir(parents=True)
    run()
    assert not Path("runs/.data").stat().st_mode & 0o077


@pytest.mark.slow
def test_unfinished_run_of_a_teacher_function_resumes():
    use_function()
    with interrupted(runner, "_finish_experiment"):
        run()
    (student,) = NAME.glob("*/0/students/*")
    expected = predict(student)
    answer("b")
    assert predict(run().folder) == expected


@pytest.mark.slow
def test_seeds_run_side_by_side_and_share_the_report(monkeypatch):
    def run_seeds(seeds, **options):
        scenario = load_scenario(Path("study.toml"), [f"seeds={seeds}"])
        return runner.run_scenario(scenario, **options)

    def start_other_jobs(*arguments, **options):
        monkeypatch.setattr(runner, "_simulate", simulate)
        with raises(EngineError, code="run_locked", mentions=str(os.getpid())):
            run_seeds([0], fresh=True)
        assert read_json(run_seeds([3], fresh=True).folder / "summary.json")["seeds"] == [3]
        simulate(*arguments, **options)

    simulate = runner._simulate
    monkeypatch.setattr(runner, "_simulate", start_other_jobs)
    folder = run_seeds([0]).folder
    assert read_json(folder / "summary.json")["seeds"] == [0, 3]
    assert completed_seeds(NAME.absolute())[0] == RunDirectory(folder / "3")


@pytest.mark.soak
def test_job_array_of_fresh_runs():
    code = "import fedkd\nfor _ in range(6): print(fedkd.run('study.toml', {}, fresh=True))"
    changes = [{"seeds": [seed], "run.baselines": True} for seed in range(3)]
    jobs = [subprocess.Popen([sys.executable, "-c", code.format(own)]) for own in changes]
    assert [job.wait() for job in jobs] == [0, 0, 0]
    (summary,) = NAME.glob("*/summary.json")
    assert read_json(summary)["seeds"] == [0, 1, 2]
