"""The local engine: its workers, what they send back, and that results do not depend on them."""

import logging
import os
import signal
import subprocess
import sys
import threading
import time
import warnings
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import pytest

import fedkd
from fedkd._utils.logs import warn_all
from fedkd.app.engines.fork_server import stop_worker_server, worker_server
from fedkd.app.engines.local import SPARE_NICENESS, open_local
from fedkd.app.engines.local_cores import count_lanes
from fedkd.errors import DataError, EngineError, FedkdWarning, Notice, ScenarioError
from fedkd.federation.tasks import Task, coordinate, run_ahead, run_tasks
from tests.end_to_end.small import MIXED_TEACHERS, small
from tests.errors import raises


@pytest.fixture(scope="module", autouse=True)
def _stop_the_server():
    yield
    stop_worker_server()


@pytest.fixture
def engine():
    with open_local(2, (), has_own_code=False, waits=True, overlaps=True):
        yield


def in_worker(function, *arguments):
    (result,) = run_tasks([Task(function, arguments, affinity=0)])
    return result


@pytest.mark.slow
def test_clients_keep_their_workers_and_a_lone_task_stays_in_the_driver(engine):
    first, second = (
        list(run_tasks(Task(os.getpid, (), affinity=client) for client in "abcd")) for _ in "12"
    )
    assert first == second
    assert first[0] == first[2] != first[1] == first[3]
    assert os.getpid() not in first
    assert list(run_tasks([Task(os.getpid, ())])) == [os.getpid()]


def test_fork_server_has_no_threads(engine):
    assert psutil.Process(in_worker(os.getppid)).num_threads() == 1


def test_task_that_cannot_be_pickled_or_unpickled_runs_in_the_driver(engine):
    driver = os.getpid()

    def load_only_in_the_driver():
        assert os.getpid() == driver

    class Local:
        def __reduce__(self):
            return load_only_in_the_driver, ()

    for argument in (threading.Lock(), Local()):
        assert in_worker(lambda _: os.getpid(), argument) == driver


def test_warnings_logs_and_tracebacks_reach_the_driver(engine, caplog):
    def noisy():
        warnings.warn("from a library", UserWarning, stacklevel=1)
        warn_all([Notice("from fedkd", code="ours")])
        logging.getLogger("mine").warning("a record")
        return 1 / 0

    with pytest.warns(Warning) as caught, pytest.raises(ZeroDivisionError) as failure:
        in_worker(noisy)
    assert [warning.category for warning in caught] == [UserWarning, FedkdWarning]
    assert caught[1].message.code == "ours"
    assert caplog.messages == ["a record"]
    assert "in noisy" in failure.value.__notes__[0]


def test_error_keeps_its_fields(engine):
    def fail():
        raise DataError("$key is bad.", key="data.source", code="bad")

    with raises(DataError, key="data.source", code="bad"):
        in_worker(fail)


@pytest.mark.slow
def test_task_is_repeated_once_if_its_worker_dies(engine, tmp_path):
    def die_unless(file):
        if not file.exists():
            file.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return "survived"

    assert in_worker(die_unless, tmp_path / "died") == "survived"
    with raises(EngineError, key="run.n_jobs", code="worker_died"):
        in_worker(lambda: os.kill(os.getpid(), signal.SIGKILL))
    assert in_worker(int) == 0


def test_task_that_started_ahead_runs_once_and_at_a_low_priority(engine, tmp_path):
    def record(file):
        with file.open("a") as log:
            log.write("ran")
        return os.nice(0)

    task = Task(record, (tmp_path / "log",), output=tmp_path / "log")
    tasks = [task]
    with run_ahead(lambda: [tasks.pop()] if tasks else []):
        in_worker(int)
    assert list(run_tasks([task])) == [min(os.nice(0) + SPARE_NICENESS, 19)]
    assert (tmp_path / "log").read_text() == "ran"


def test_coordinated_calls_overlap(engine, tmp_path):
    def meet(own, other):
        (tmp_path / own).touch()
        deadline = time.monotonic() + 60
        while not (tmp_path / other).exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        return (tmp_path / other).exists()

    def call(*names):
        return list(run_tasks([Task(meet, names)]))

    assert list(coordinate(call, ["ab", "ba"])) == [[True], [True]]


@pytest.mark.parametrize(
    ("changes", "n_jobs", "memory", "expected"),
    [
        ({}, None, 1e12, 3),
        ({}, None, 1e9, 1),
        ({}, 2, 1e9, 2),
        ({}, -1, 1e12, 3),
        ({}, -2, 1e12, 2),
        ({}, -9, 1e12, 1),
        ({"student": {"model": "transformer", "num_layers": 1}}, None, 1e12, 1),
        ({"teacher": MIXED_TEACHERS}, 2, 1e12, 1),  # One of them is a function.
    ],
)
def test_number_of_cores(changes, n_jobs, memory, expected, *, tmp_path, monkeypatch):
    monkeypatch.delenv("FEDKD_N_JOBS")
    monkeypatch.setattr("fedkd.app.engines.local_cores._free_memory", lambda limit: (limit, 1e9))
    scenario = small(tmp_path, public=True, run={"n_jobs": n_jobs}, **changes)
    assert count_lanes(scenario, 3, memory) == expected


def test_zero_jobs_are_refused_and_other_numbers_name_the_same_run(tmp_path):
    with raises(ScenarioError, key="run.n_jobs"):
        small(tmp_path, run={"n_jobs": 0})
    assert len({small(tmp_path, run={"n_jobs": n}).config_hash for n in (None, 1, 4)}) == 1


def sites():
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(360, 4))).add_prefix("x")
    rows["label"] = (rows.x0 + rng.normal(size=360) > 0).astype(int)
    return [rows[start::3] for start in range(3)]


BRIEF = {"data.transfer.max_samples": 200, "student.max_steps": 20, "teacher.max_steps": 10}


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {
            "overrides": {"algorithm.rounds": 2},
            "teachers": [{"model": "mlp", "hidden_sizes": [4]}] * 3,
        },
        pytest.param(
            {"overrides": {"seeds": [0, 1], "algorithm.rounds": 2}}, marks=pytest.mark.slow
        ),
        pytest.param({"cv": 2, "overrides": {"algorithm.rounds": 2}}, marks=pytest.mark.slow),
        pytest.param({"algorithm": ["one-shot", "fd"], "overrides": {}}, marks=pytest.mark.slow),
        pytest.param({"overrides": {"privacy.secure_aggregation": True}}, marks=pytest.mark.slow),
    ],
    ids=["own networks", "seeds", "folds", "rows", "masks"],
)
def test_results_do_not_depend_on_the_number_of_jobs(options, tmp_path, monkeypatch):
    monkeypatch.setenv("FEDKD_CACHE", "")

    def fit(n_jobs):
        overrides = BRIEF | options["overrides"] | {"run.output_dir": str(tmp_path / str(n_jobs))}
        return fedkd.fit(sites(), **options | {"overrides": overrides}, n_jobs=n_jobs)

    alone, parallel = fit(1), fit(2)
    rows = sites()[0]
    assert (alone.student.predict_proba(rows) == parallel.student.predict_proba(rows)).all()
    pd.testing.assert_frame_equal(alone.metrics, parallel.metrics, check_exact=True)
    pd.testing.assert_frame_equal(alone.sites, parallel.sites, check_exact=True)
    assert alone.warnings == parallel.warnings
    assert worker_server().is_ready


SCRIPT = """
import pathlib, signal, time
from fedkd.app.engines.local import open_local
from fedkd.federation.tasks import Task, run_tasks

signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background jobs ignore it.
print("started", flush=True)  # A worker must not repeat this, although there is no guard.

def work():
    pathlib.Path("working").touch()
    time.sleep(600)

with open_local(2, (), has_own_code=False, waits=True, overlaps=True):
    list(run_tasks([Task(work, ()), Task(work, ())]))
"""


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_no_process_outlives_an_interrupted_or_killed_script(ending, tmp_path):
    folder = tmp_path / "work"
    folder.mkdir()
    (folder / "numpy.py").write_text("raise SystemExit('imported from the working directory')")
    (tmp_path / "script.py").write_text(SCRIPT)
    command = [sys.executable, tmp_path / "script.py"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as script:
        while not Path(folder, "working").exists():
            assert script.poll() is None
            time.sleep(0.05)
        children = psutil.Process(script.pid).children(recursive=True)
        script.send_signal(ending)
        assert script.communicate(timeout=60)[0] == "started\n"
    assert len(children) >= 3
    _, alive = psutil.wait_procs(children, timeout=30)
    assert all(child.status() == psutil.STATUS_ZOMBIE for child in alive)
