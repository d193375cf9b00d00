"""Result ordering, error propagation and imports in the worker pool."""

from __future__ import annotations

import gc
import os
import signal
import time
from colorsys import rgb_to_hsv
from operator import floordiv

import pytest

from fedkd.app.engines import workers
from fedkd.app.engines.tasks import Task, coordinate, run_tasks
from fedkd.app.engines.workers import worker_pool
from fedkd.errors import EngineError
from fedkd.models.training import trainer
from tests.errors import raises
from tests.system.small import run, small


def test_pool_preserves_order_across_worker_processes():
    tasks = [(number, 3) for number in range(20)]
    with worker_pool(2):
        results, processes = (
            list(coordinate(floordiv, tasks)),
            set(coordinate(os.getpid, [()] * 20)),
        )
    assert results == list(coordinate(floordiv, tasks)) == [number // 3 for number in range(20)]
    assert len(processes) == 2
    assert os.getpid() not in processes
    assert set(coordinate(os.getpid, [()])) == {os.getpid()}


def test_task_exception_propagates_and_pool_remains_usable():
    with worker_pool(2):
        with pytest.raises(ZeroDivisionError):
            list(coordinate(floordiv, [(1, 1), (1, 0)]))
        assert list(coordinate(floordiv, [(7, 2)])) == [3]


INTERRUPT = """
import os, signal, time
time.sleep(0.5)
os.kill(os.getppid(), signal.SIGINT)
time.sleep(60)
"""


def test_interrupt_does_not_wait_for_running_tasks():
    # Background shell jobs inherit an ignored SIGINT.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    start = time.monotonic()
    gc.disable()  # Python ignores an interrupt in Hypothesis's garbage collection callback.
    try:
        with worker_pool(2), pytest.raises(KeyboardInterrupt):
            list(run_tasks([Task(time.sleep, (60,)), Task(exec, (INTERRUPT, {}))]))
    finally:
        gc.enable()
        signal.signal(signal.SIGINT, previous)
    assert time.monotonic() - start < 50


def test_worker_crash_raises_engine_error():
    with worker_pool(2), raises(EngineError, code="worker_died"):
        list(coordinate(os._exit, [(1,)]))


def test_workers_inherit_sys_path_and_ignore_modules_in_working_directory(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    (tmp_path / "here" / "colorsys.py").write_text("raise ImportError('a file of the user')\n")
    (tmp_path / "user_module.py").write_text("def double(number):\n    return 2 * number\n")
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.syspath_prepend(tmp_path)
    import user_module  # type: ignore[import-not-found]

    with worker_pool(2):
        assert list(coordinate(user_module.double, [(1,), (2,)])) == [2, 4]
        assert list(coordinate(rgb_to_hsv, [(0, 0, 0)])) == [(0, 0, 0)]


BUSY = """
import time
from fedkd._utils.heartbeat import ACTIVITY
from fedkd._utils.progress import Progress
with ACTIVITY.busy():
    Progress("teacher", 7).advance()
    time.sleep(2.5)
1 / 0
"""


@pytest.mark.slow
def test_idle_and_frozen_workers_are_replaced_while_a_busy_one_reports_progress(monkeypatch):
    statuses = []
    monkeypatch.setattr(workers, "log_status", lambda _, status: statuses.append(status))
    with worker_pool(2):
        results = run_tasks(
            [Task(time.sleep, (600,), timeout=0.5), Task(exec, (BUSY, {}), timeout=0.5)]
        )
        assert next(results) is None
        with pytest.raises(ZeroDivisionError):  # It ran to its last line.
            next(results)
        monkeypatch.setattr(workers, "GRACE_SECONDS", 0)
        assert list(run_tasks([Task(signal.raise_signal, (signal.SIGSTOP,), timeout=0.5)])) == [
            None
        ]
        assert list(coordinate(floordiv, [(7, 2)] * 4)) == [3] * 4
    assert any("1/7" in status for status in statuses)


def test_teacher_that_trains_for_five_times_the_timeout_finishes(tmp_path, monkeypatch):
    timeout, fit, clock, calls = 60, trainer.fit, time.monotonic, []
    monkeypatch.setattr(time, "monotonic", lambda: clock() + 5 * timeout * len(calls))
    monkeypatch.setattr(trainer, "fit", lambda *args, **kw: calls.append(1) or fit(*args, **kw))
    options = {"output_dir": str(tmp_path), "timeout": timeout, "max_retries": 0}
    assert run(small(tmp_path, public=True, method=[{"name": "cross-entropy"}], run=options)).done
    assert len(calls) >= 4
