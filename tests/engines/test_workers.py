"""Result ordering, error propagation and imports in the worker pool."""

from __future__ import annotations

import os
import signal
import threading
import time
from colorsys import rgb_to_hsv
from operator import floordiv

import pytest

from fedkd.engines.workers import parallel_starmap, worker_pool
from fedkd.errors import EngineError
from tests.errors import raises


def test_parallel_starmap_preserves_order_across_worker_processes():
    tasks = [(number, 3) for number in range(20)]
    with worker_pool(2):
        results, processes = (
            list(parallel_starmap(floordiv, tasks)),
            set(parallel_starmap(os.getpid, [()] * 20)),
        )
    assert (
        results == list(parallel_starmap(floordiv, tasks)) == [number // 3 for number in range(20)]
    )
    assert len(processes) == 2
    assert os.getpid() not in processes
    assert set(parallel_starmap(os.getpid, [()])) == {os.getpid()}


def test_task_exception_propagates_and_pool_remains_usable():
    with worker_pool(2):
        with pytest.raises(ZeroDivisionError):
            list(parallel_starmap(floordiv, [(1, 1), (1, 0)]))
        assert list(parallel_starmap(floordiv, [(7, 2)])) == [3]


def test_interrupt_does_not_wait_for_running_tasks():
    # Background shell jobs inherit an ignored SIGINT.
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    start = time.monotonic()
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
    try:
        with worker_pool(2), pytest.raises(KeyboardInterrupt):
            list(parallel_starmap(time.sleep, [(60,), (60,)]))
    finally:
        signal.signal(signal.SIGINT, previous)
    assert time.monotonic() - start < 50


def test_worker_crash_raises_engine_error():
    with worker_pool(2), raises(EngineError, code="worker_died"):
        list(parallel_starmap(os._exit, [(1,)]))


def test_workers_inherit_sys_path_and_ignore_modules_in_working_directory(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    (tmp_path / "here" / "colorsys.py").write_text("raise ImportError('a file of the user')\n")
    (tmp_path / "user_module.py").write_text("def double(number):\n    return 2 * number\n")
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.syspath_prepend(tmp_path)
    import user_module  # type: ignore[import-not-found]

    with worker_pool(2):
        assert list(parallel_starmap(user_module.double, [(1,), (2,)])) == [2, 4]
        assert list(parallel_starmap(rgb_to_hsv, [(0, 0, 0)])) == [(0, 0, 0)]
