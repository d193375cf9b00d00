"""The local engine: its workers, what they send back, and that results do not depend on them."""

import logging
import os
import signal
import subprocess
import sys
import threading
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pandas as pd
import psutil
import pytest
import torch

import fedkd
from fedkd._utils.logs import warn_all
from fedkd._utils.processes import is_alive
from fedkd.app.engines.local import SPARE_NICENESS, open_local
from fedkd.app.engines.local_cores import Lanes, plan_lanes
from fedkd.app.engines.machine import MPS, MachineResources, detect_resources
from fedkd.app.engines.workers import WorkerPool, fork_server, stop_fork_server
from fedkd.app.run.runner import start_workers
from fedkd.errors import DataError, EngineError, FedkdWarning, ModelError, Notice, ScenarioError
from fedkd.federation.tasks import Task, coordinate, run_ahead, run_tasks
from fedkd.models.hardware import explain_out_of_memory, num_threads
from tests.end_to_end.small import MIXED_TEACHERS, small
from tests.errors import raises


@pytest.fixture(scope="module", autouse=True)
def _stop_the_server():
    yield
    stop_fork_server()


@pytest.fixture
def engine():
    with open_local(Lanes(2), (), has_own_code=False, is_requested=True, overlaps=True):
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


@pytest.mark.slow
def test_fork_server_has_no_threads(engine):
    assert psutil.Process(in_worker(os.getppid)).num_threads() == 1


def reasons(caught):
    return [warning.message.code for warning in caught]


@pytest.mark.parametrize("obstacle", ["pickling", "unpickling", "result"])
def test_task_that_cannot_be_copied_runs_in_the_driver_and_says_so_once(obstacle, engine):
    driver = os.getpid()

    def load_only_in_the_driver():
        assert os.getpid() == driver

    class Local:
        def __reduce__(self):
            return load_only_in_the_driver, ()

    def work(_):
        return os.getpid(), threading.Lock() if obstacle == "result" else None

    argument = {"pickling": threading.Lock(), "unpickling": Local()}.get(obstacle)
    with pytest.warns(FedkdWarning) as caught:
        assert [in_worker(work, argument)[0] for _ in "12"] == [driver, driver]
    assert reasons(caught) == ["one_core"]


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


def test_task_is_repeated_if_its_worker_dies_during_the_reply(engine, tmp_path):
    def send_half(connection, reply):
        os.write(connection.fileno(), len(reply).to_bytes(4) + reply[: len(reply) // 2])
        os.kill(os.getpid(), signal.SIGKILL)

    def work(file):
        if not file.exists():
            file.touch()
            Connection.send_bytes = send_half
        return bytes(10**6)

    assert in_worker(work, tmp_path / "died") == bytes(10**6)


def test_death_of_a_worker_is_noticed_although_its_child_lives_on(engine, tmp_path):
    def work(file):
        if file.exists():
            return int(file.read_text())
        if (child := os.fork()) == 0:  # like the workers of a DataLoader
            time.sleep(600)
        file.write_text(str(child))
        return os.kill(os.getpid(), signal.SIGKILL)

    child = psutil.Process(in_worker(work, tmp_path / "child"))
    assert is_alive(child)
    child.kill()


def test_exit_of_a_task_reaches_the_driver(engine):
    with pytest.raises(SystemExit) as caught:
        in_worker(sys.exit, 3)
    assert caught.value.code == 3


@pytest.mark.slow
def test_caller_that_stops_reading_ends_the_running_tasks(engine, tmp_path):
    def work():
        (tmp_path / "working").touch()
        time.sleep(600)

    busy = psutil.Process(in_worker(os.getpid))
    results = run_tasks([Task(int, (), affinity=1), Task(work, (), affinity=0)])
    assert next(results) == 0
    while not (tmp_path / "working").exists():
        time.sleep(0.01)
    results.close()
    assert not is_alive(busy)
    assert in_worker(os.getpid) not in (busy.pid, os.getpid())


@pytest.mark.slow
def test_interruption_stops_threads_whose_tasks_run_in_the_driver(engine):
    done = []

    def work():
        if not done:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        done.append(time.sleep(0.05))

    def call():  # The lock keeps the tasks in the driver.
        list(run_tasks(Task(lambda _: work(), (threading.Lock(),)) for _ in range(200)))

    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            list(coordinate(call, [(), ()]))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert 0 < len(done) < 200


@pytest.mark.slow
def test_run_outlives_its_fork_server_and_the_next_run_starts_another():
    with open_local(Lanes(2), (), has_own_code=False, is_requested=True, overlaps=True):
        worker = in_worker(os.getpid)
        stop_fork_server()
        with pytest.warns(FedkdWarning) as caught:
            pids = list(run_tasks(Task(os.getpid, (), affinity=lane) for lane in (0, 1)))
    assert (pids, reasons(caught)) == ([worker, os.getpid()], ["one_core"])
    with open_local(Lanes(2), (), has_own_code=False, is_requested=True, overlaps=True):
        assert in_worker(os.getppid) == fork_server().process.pid


@pytest.mark.slow
def test_threads_share_one_fork_server():
    def parent_of_worker(_):
        with open_local(Lanes(2), (), has_own_code=False, is_requested=True, overlaps=True):
            return in_worker(os.getppid)

    stop_fork_server()
    with ThreadPoolExecutor(3) as threads:
        assert set(threads.map(parent_of_worker, range(3))) == {fork_server().process.pid}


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
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setattr("fedkd.app.engines.local_cores._free_memory", lambda limit: (limit, 1e9))
    scenario = small(tmp_path, public=True, run={"n_jobs": n_jobs}, **changes)
    assert plan_lanes(scenario, MachineResources(3, (), memory)) == Lanes(expected)


@pytest.mark.parametrize(
    ("variables", "n_jobs", "expected"),
    [
        ({}, None, 16),
        ({"SLURM_CPUS_PER_TASK": "1"}, None, 1),
        ({"SLURM_CPUS_PER_TASK": "4", "SLURM_CPUS_ON_NODE": "8"}, -1, 4),
        ({"SLURM_CPUS_ON_NODE": "8"}, None, 8),
        ({"OMP_NUM_THREADS": "2"}, None, 2),
        ({"OMP_NUM_THREADS": "1"}, 8, 8),
        ({"OMP_NUM_THREADS": "many", "SLURM_CPUS_PER_TASK": "0"}, -1, 64),
    ],
)
def test_scheduler_limits_the_cores(variables, n_jobs, expected, tmp_path, monkeypatch):
    monkeypatch.setattr("joblib.cpu_count", lambda **_: 64)
    monkeypatch.setattr("fedkd._utils.resource_limits.cgroup_cpu_quotas", list)
    monkeypatch.setattr("fedkd.app.engines.local_cores._free_memory", lambda _: (1e12, 1e9))
    scenario = small(tmp_path, public=True, run={"n_jobs": n_jobs})
    with patch.dict(os.environ, variables, clear=True):
        assert plan_lanes(scenario, detect_resources(scenario)).count == expected


DEEP = {"student": {"model": "transformer", "num_layers": 1}}


@pytest.mark.parametrize(
    ("changes", "n_jobs", "gpus", "expected"),
    [
        (DEEP, None, "AAAA", Lanes(4, (0, 1, 2, 3))),
        (DEEP, None, "ABA", Lanes(2, (0, 2))),
        (DEEP, -1, "ABA", Lanes(3, (0, 1, 2))),
        (DEEP, 2, "AAAA", Lanes(2, (0, 1))),
        (DEEP, 1, "AAAA", Lanes(1, (0,))),
        (DEEP, 3, "A", Lanes(3, (0, 0, 0))),
        (DEEP, 3, [MPS], Lanes(1, (0,))),
        ({"student": {"model": "module", "factory": "own:Net"}}, None, "AA", Lanes(1, (0,))),
        (
            {"teacher": {"model": "frozen", "name": "large", "device_map": "auto"}},
            2,
            "AA",
            Lanes(1, (0, 1)),
        ),
    ],
)
def test_lanes_take_the_gpus_in_turn(changes, n_jobs, gpus, expected, *, tmp_path, monkeypatch):
    monkeypatch.delenv("FEDKD_N_JOBS")
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setattr("fedkd.app.engines.local_cores._free_memory", lambda limit: (limit, 1e9))
    scenario = small(tmp_path, public=True, run={"n_jobs": n_jobs}, **changes)
    assert plan_lanes(scenario, MachineResources(32, tuple(gpus), 1e12)) == expected


@pytest.mark.parametrize(("gpu_memory", "expected"), [(1e9, 1), (10e9, 3), (1e12, 16)])
def test_as_many_lanes_share_a_gpu_as_checkpoints_fit(gpu_memory, expected, tmp_path, monkeypatch):
    monkeypatch.delenv("FEDKD_N_JOBS")
    monkeypatch.delenv("OMP_NUM_THREADS")
    monkeypatch.setattr("fedkd.app.engines.local_cores._free_memory", lambda limit: (limit, 1e9))
    (folder := tmp_path / "model").mkdir()
    for name in ("config.json", "vocab.txt", "model.safetensors", "pytorch_model.bin"):
        (folder / name).touch()
        os.truncate(folder / name, 10**8 if "model" in name else 0)
    scenario = small(tmp_path, public=True, student={"model": "transformer", "name": str(folder)})
    lanes = plan_lanes(scenario, MachineResources(32, ("A",), 1e12, gpu_memory))
    assert lanes == Lanes(expected, (0,) * expected)


@pytest.mark.slow
@pytest.mark.parametrize("num_fitting", [2, 0])
def test_full_gpu_gets_fewer_workers_and_in_the_end_none(num_fitting):
    driver = os.getpid()

    def train(client):
        """Fail beside too many workers, once all that the tasks have started are there."""
        time.sleep(0.2)
        if os.getpid() != driver and len(psutil.Process().parent().children()) > num_fitting:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return client, os.getpid()

    with open_local(Lanes(4, (0,) * 4), (), has_own_code=False, is_requested=True, overlaps=True):
        for _ in range(2):
            tasks = [Task(train, (client,), affinity=client) for client in range(4)]
            clients, processes = zip(*run_tasks(tasks), strict=True)
            assert clients == (0, 1, 2, 3)
    assert len(set(processes) - {driver}) == num_fitting


@pytest.mark.parametrize(("granted", "expected"), [(None, "02"), ("4, 5,7,6", "47")])
def test_worker_sees_only_its_gpu_and_nothing_starts_ahead(granted, expected, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if granted:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", granted)
    with (
        open_local(Lanes(2, (0, 2)), (), has_own_code=False, is_requested=False, overlaps=True),
        run_ahead(pytest.fail),
    ):
        tasks = (Task(os.getenv, ("CUDA_VISIBLE_DEVICES",), affinity=c) for c in "abcd")
        assert "".join(run_tasks(tasks)) == 2 * expected
    assert os.getenv("CUDA_VISIBLE_DEVICES") == granted


@pytest.mark.parametrize("is_broken", [False, True])
def test_worker_releases_its_gpu_and_is_replaced_if_that_fails(is_broken, engine, tmp_path):
    def empty_cache():
        (tmp_path / "released").touch()
        if is_broken:
            raise RuntimeError("CUDA error: device-side assert triggered")

    def work():
        torch.cuda.is_initialized = lambda: True
        torch.cuda.synchronize = int
        torch.cuda.empty_cache = empty_cache
        return os.getpid()

    first = in_worker(work)
    assert (tmp_path / "released").exists()
    assert (in_worker(os.getpid) != first) == is_broken


def test_tasks_divide_the_threads_wherever_they_run(engine):
    def threads(*_):
        cores = patch("fedkd.models.hardware.granted_cores", return_value=8)
        with cores, patch.dict(os.environ, OMP_NUM_THREADS="6"):
            return num_threads()

    assert in_worker(threads) == 3
    assert in_worker(threads, threading.Lock()) == 3  # in the driver
    assert list(run_tasks([Task(threads, ())])) == [6]  # Nothing runs beside a lone task.


def test_lack_of_memory_in_a_worker_names_the_other_workers(engine):
    def allocate():
        with explain_out_of_memory("model.batch_size"):
            torch.empty(2**60)

    with raises(ModelError, code="out_of_memory", mentions="run.n_jobs"):
        in_worker(allocate)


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
@pytest.mark.long
@pytest.mark.filterwarnings("error:Training uses one core")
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

    with patch.object(WorkerPool, "submit", autospec=True, side_effect=WorkerPool.submit) as submit:
        alone, parallel = fit(1), fit(2)
    rows = sites()[0]
    assert (alone.student.predict_proba(rows) == parallel.student.predict_proba(rows)).all()
    pd.testing.assert_frame_equal(alone.metrics, parallel.metrics, check_exact=True)
    pd.testing.assert_frame_equal(alone.sites, parallel.sites, check_exact=True)
    assert alone.warnings == parallel.warnings
    assert submit.called


@pytest.mark.slow
@pytest.mark.parametrize("executable", ["missing", "false"])
def test_run_whose_workers_cannot_start_says_so(executable, monkeypatch):
    stop_fork_server()
    monkeypatch.setattr(sys, "executable", executable)
    with (
        pytest.warns(FedkdWarning) as caught,
        open_local(Lanes(2), (), has_own_code=False, is_requested=True, overlaps=True),
    ):
        assert in_worker(os.getpid) == os.getpid()
    assert reasons(caught) == ["one_core"]


def test_teacher_function_says_why_it_ignores_the_number_of_jobs(tmp_path):
    scenario = small(tmp_path, public=True, run={"n_jobs": 2}, teacher=MIXED_TEACHERS)
    with pytest.warns(FedkdWarning) as caught, start_workers(scenario):
        assert in_worker(os.getpid) == os.getpid()
    assert reasons(caught) == ["one_core"]


@pytest.mark.slow
def test_run_that_plans_one_core_starts_no_process(tmp_path, monkeypatch):
    monkeypatch.delenv("FEDKD_N_JOBS")
    stop_fork_server()
    overrides = BRIEF | {"run.output_dir": str(tmp_path), "run.baselines": False}
    with patch("fedkd.app.engines.workers.ForkServer") as server:
        fedkd.fit(sites(), student=linear, algorithm="one-shot", overrides=overrides)
    assert not server.called


def linear(num_features, num_classes):
    return torch.nn.Linear(num_features, num_classes)


SCRIPT = """
import pathlib, signal, time
from fedkd.app.engines.local import open_local
from fedkd.app.engines.local_cores import Lanes
from fedkd.federation.tasks import Task, run_tasks

signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background jobs ignore it.
print("started", flush=True)  # A worker must not repeat this, although there is no guard.

def work(name):
    pathlib.Path(name).touch()
    time.sleep(600)

with open_local(Lanes(2), (), has_own_code=False, is_requested=True, overlaps=True):
    list(run_tasks([Task(work, ("a",)), Task(work, ("b",))]))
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
        while not all(Path(folder, name).exists() for name in "ab"):
            assert script.poll() is None
            time.sleep(0.05)
        children = psutil.Process(script.pid).children(recursive=True)
        script.send_signal(ending)
        assert script.communicate(timeout=60)[0] == "started\n"
    assert len(children) == 3  # the fork server and two workers
    _, alive = psutil.wait_procs(children, timeout=30)
    assert all(child.status() == psutil.STATUS_ZOMBIE for child in alive)
