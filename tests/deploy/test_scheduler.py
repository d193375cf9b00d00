"""The job queue's decisions, with stubs in place of the worker processes."""

from __future__ import annotations

from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from fedkd.app.deploy import scheduler
from fedkd.app.deploy.node import APPROVED, Heartbeat
from fedkd.app.deploy.status import JobStatus
from fedkd.errors import DeployError, QuorumError
from tests.errors import raises

FIRST, SECOND = "1" * 16, "2" * 16
READY = Heartbeat(jobs={FIRST: APPROVED, SECOND: APPROVED})
ALL = {"a": READY, "b": READY}


@pytest.fixture
def task(monkeypatch):
    task = Mock(**{"done.return_value": False})
    monkeypatch.setattr(scheduler, "ForkedCall", lambda *_: task)
    return task


@pytest.fixture
def queue(tmp_path, task):
    queue = scheduler.Scheduler(tmp_path, lambda: None)
    for key in (FIRST, SECOND):
        job = JobStatus(id=key, name="x", submitted=datetime.now(UTC), clients=[*ALL], timeout=600)
        queue.update(job, "waiting")
    return queue


def step(queue, clients):
    queue.step(clients)
    return [job.state for job in queue.jobs.values()]


@pytest.mark.parametrize("absent", [None, Heartbeat(), Heartbeat(busy=True, jobs=READY.jobs)])
def test_job_waits_for_all_clients_until_the_timeout_and_then_for_a_quorum(queue, absent):
    assert step(queue, {"a": READY, "b": absent}) == ["waiting", "waiting"]
    queue.find(FIRST).timeout = 0
    assert step(queue, {"a": absent, "b": absent}) == ["waiting", "waiting"]
    assert step(queue, {"a": READY, "b": absent}) == ["running", "waiting"]


def test_unapproved_job_does_not_block_the_queue(queue):
    assert step(queue, ALL | {"b": Heartbeat(jobs={SECOND: APPROVED})}) == ["waiting", "running"]


def test_restarted_server_resumes_only_open_jobs(queue, task):
    queue.step(ALL)
    queue.update(queue.find(FIRST), "canceled")
    task.kill.assert_called_once()
    assert step(queue, ALL) == ["canceled", "running"]
    restarted = scheduler.Scheduler(queue.folder, lambda: None)
    assert step(restarted, dict.fromkeys(ALL)) == ["canceled", "waiting"]
    assert step(restarted, ALL) == ["canceled", "running"]
    with raises(DeployError, key="JOB", suggestion=FIRST):
        restarted.find("111")


@pytest.mark.parametrize(("client", "state"), [(None, "waiting"), (READY, "failed")])
def test_lost_quorum_is_final_unless_a_client_went_offline(queue, task, client, state):
    queue.step(ALL)
    task.done.return_value, task.result.side_effect = True, QuorumError()
    assert step(queue, ALL | {"b": client})[0] == state


def test_crashing_job_is_given_up(queue, task):
    queue.update(queue.find(SECOND), "canceled")
    task.done.return_value, task.result.side_effect = True, DeployError(code="process_died")
    states = [step(queue, ALL)[0] for _ in range(10)]
    assert states.count("running") == scheduler.MAX_CRASHES and states[-1] == "failed"


def test_removing_a_client_cancels_its_jobs(queue):
    queue.step(ALL)
    assert step(queue, {"a": READY}) == ["canceled", "canceled"]
