"""The threads of Ray's driver, with a stand-in for Ray that runs each task when it is submitted."""

import threading
import time
from contextlib import nullcontext
from functools import cached_property
from unittest.mock import MagicMock

import pytest
import torch
from threadpoolctl import threadpool_info, threadpool_limits

import fedkd
from fedkd._utils.locks import file_lock
from fedkd.app.engines import ray as ray_engine
from fedkd.app.engines.ray import RayEngine, open_ray
from fedkd.app.engines.ray_gpus import Call, Reservation
from fedkd.app.scenario.execution import ExecutionConfig
from fedkd.cache.memory import SizedCache
from fedkd.federation.tasks import Task, coordinate, run_tasks
from tests.end_to_end.drawing_plugin import read_draws, scenario


@pytest.fixture(autouse=True)
def stand_in(monkeypatch):
    def start(self, index, task):
        value = task.run()
        call = Call(Reservation(1, 0, 0), (), result=lambda: value)
        return ray_engine._Submitted(index, task, call, is_pooled=False)

    def wait(references, **_):
        time.sleep(0.002)
        return references[:1], references[1:]

    monkeypatch.setattr(ray_engine, "ray", MagicMock(wait=wait))
    monkeypatch.setattr(ray_engine, "connect", nullcontext)
    monkeypatch.setattr(ray_engine, "_on_node", MagicMock())
    monkeypatch.setattr(ray_engine, "live_nodes", dict)
    monkeypatch.setattr(RayEngine, "_start", start)
    monkeypatch.setattr(RayEngine, "_result", lambda self, reference, task: reference())
    monkeypatch.setattr(RayEngine, "_find_stalled", lambda *_: [])


def ask_workers(value=0):
    return sum(run_tasks([Task(abs, (value,))] * 20)) // 20


def overlap(function):
    """Return ``function(1)`` and ``function(2)`` from two threads, or fail if they deadlock."""
    results = []

    def drive():
        with open_ray(ExecutionConfig()):
            results.extend(coordinate(function, [(1,), (2,)]))

    driver = threading.Thread(target=drive, daemon=True)
    driver.start()
    driver.join(60)
    assert results
    return results


@pytest.mark.slow
def test_threads_can_hold_any_lock_while_they_wait_for_workers(tmp_path):
    def with_file_lock(value):
        with file_lock(tmp_path / "lock"):
            (tmp_path / "owner").write_text(str(value))
            ask_workers()
            return int((tmp_path / "owner").read_text())

    class Session(int):
        value = cached_property(ask_workers)

    assert overlap(with_file_lock) == [1, 2]
    assert overlap(SizedCache(ask_workers, abs, 9)) == [1, 2]
    assert overlap(lambda value: Session(value).value) == [1, 2]


def test_tasks_that_a_failed_thread_has_abandoned_do_not_block_their_keys():
    abandoned = []

    def read_one(value):
        tasks = [Task(abs, (value,), key=key) for key in ("b" if abandoned else "ab")]
        abandoned.append(run_tasks(tasks))  # A traceback keeps it alive in the same way.
        return next(abandoned[-1])

    assert overlap(read_one) == [1, 2]


def test_each_thread_keeps_its_thread_limits():
    def limits(count):
        with threadpool_limits(count):
            before = threadpool_info()
            ask_workers()
            counts = {pool["num_threads"] for pool in before if pool["internal_api"] == "openblas"}
            return threadpool_info() == before and counts <= {count}

    assert overlap(limits) == [True, True]


@pytest.mark.slow
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_each_thread_keeps_its_random_state(device):
    def draw(seed):
        torch.manual_seed(seed)
        return [ask_workers() + float(torch.rand(1, device=device)) for _ in range(2)]

    assert overlap(draw) == [draw(1), draw(2)]


@pytest.mark.slow
@pytest.mark.parametrize(("failing", "finished"), [("long", "short"), ("short", "long")])
def test_failed_row_is_named_and_only_it_runs_again(failing, finished, tmp_path, monkeypatch):
    fedkd.run(scenario(tmp_path / "inline"))
    on_ray = scenario(tmp_path / "ray", backend="ray")
    monkeypatch.setenv("FAILING_ROWS", failing)
    with pytest.raises(ZeroDivisionError, match=failing):
        fedkd.run(on_ray)
    monkeypatch.setenv("FAILING_ROWS", finished)
    fedkd.run(on_ray)
    draws = read_draws(tmp_path / "ray")
    assert len(draws) == 2 and draws == read_draws(tmp_path / "inline")
    assert all(len({x for row in rows for x in row}) == 3 * len(rows) for rows in draws.values())
