"""The inline backend runs one task at a time in this process."""

import os
import time
from operator import floordiv
from queue import SimpleQueue

import pytest

from fedkd._utils.heartbeat import ACTIVITY, heartbeats
from fedkd._utils.progress import Progress
from fedkd.federation.tasks import coordinate
from fedkd.models.training import trainer
from tests.end_to_end.small import run, small


def test_calls_run_in_order_in_this_process():
    calls = [(number, 3) for number in range(20)]
    assert list(coordinate(floordiv, calls)) == [number // 3 for number in range(20)]
    assert set(coordinate(os.getpid, [()])) == {os.getpid()}


@pytest.mark.slow
def test_teacher_that_trains_for_five_times_the_timeout_finishes(tmp_path, monkeypatch):
    timeout, fit, clock, calls = 60, trainer.fit, time.monotonic, []
    monkeypatch.setattr(time, "monotonic", lambda: clock() + 5 * timeout * len(calls))
    monkeypatch.setattr(trainer, "fit", lambda *args, **kw: calls.append(1) or fit(*args, **kw))
    options = {"output_dir": str(tmp_path), "timeout": timeout, "max_retries": 0}
    assert run(small(tmp_path, public=True, method=[{"name": "cross-entropy"}], run=options)).done
    assert len(calls) >= 4


@pytest.mark.slow
def test_heartbeat_of_a_busy_task_has_its_progress():
    beats = SimpleQueue()
    with heartbeats(lambda progress, idle: beats.put(progress)), ACTIVITY.busy():
        Progress("teacher", 7).advance()
        assert any("1/7" in beats.get(timeout=60) for _ in range(3))
