"""Processes that work side by side: the same results in the same order, and errors that arrive."""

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


def test_results_come_in_order_from_processes_of_their_own():
    tasks = [(number, 3) for number in range(20)]
    with worker_pool(2):
        there, processes = (
            list(parallel_starmap(floordiv, tasks)),
            set(parallel_starmap(os.getpid, [()] * 20)),
        )
    assert there == list(parallel_starmap(floordiv, tasks)) == [number // 3 for number in range(20)]
    assert len(processes) == 2
    assert os.getpid() not in processes
    assert set(parallel_starmap(os.getpid, [()])) == {os.getpid()}


def test_errors_of_a_function_are_raised_and_the_next_call_works():
    with worker_pool(2):
        with pytest.raises(ZeroDivisionError):
            list(parallel_starmap(floordiv, [(1, 1), (1, 0)]))
        assert list(parallel_starmap(floordiv, [(7, 2)])) == [3]


def test_interrupt_waits_for_no_work():
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job has none
    start = time.monotonic()
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
    try:
        with worker_pool(2), pytest.raises(KeyboardInterrupt):
            list(parallel_starmap(time.sleep, [(60,), (60,)]))
    finally:
        signal.signal(signal.SIGINT, previous)
    assert time.monotonic() - start < 50


def test_process_that_dies_ends_the_run_with_a_remedy():
    with worker_pool(2), pytest.raises(EngineError, match=r"run\.num_workers"):
        list(parallel_starmap(os._exit, [(1,)]))


def test_processes_import_what_this_one_can_and_no_file_that_happens_to_lie_here(
    tmp_path, monkeypatch
):
    (tmp_path / "here").mkdir()
    (tmp_path / "here" / "colorsys.py").write_text("raise ImportError('a file of the user')\n")
    (tmp_path / "own_module.py").write_text("def double(number):\n    return 2 * number\n")
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.syspath_prepend(tmp_path)
    import own_module  # type: ignore[import-not-found]

    with worker_pool(2):
        assert list(parallel_starmap(own_module.double, [(1,), (2,)])) == [2, 4]
        assert list(parallel_starmap(rgb_to_hsv, [(0, 0, 0)])) == [(0, 0, 0)]
