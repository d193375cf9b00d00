"""The job queue's decisions, with stubs in place of the worker processes."""

import json
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from unittest.mock import Mock

import pytest

from fedkd import RoundMetrics
from fedkd._utils.disk import disk_full_error
from fedkd._utils.files import write_text
from fedkd.app.deploy import scheduler, submit
from fedkd.app.deploy.node import APPROVED, PENDING, REJECTED, Heartbeat
from fedkd.app.deploy.status import JobStatus
from fedkd.errors import DataError, DeployError, Notice, QuorumError
from fedkd.federation.progress import RoundReporter
from fedkd.federation.run_directory import RunDirectory
from tests.errors import raises
from tests.federation.step_requests import STEP

FIRST, SECOND = "1" * 16, "2" * 16
READY = Heartbeat(jobs={FIRST: APPROVED, SECOND: APPROVED})
FULL = Heartbeat(can_write=False, jobs=READY.jobs)
ALL = {"a": READY, "b": READY}


@pytest.fixture
def task(monkeypatch):
    task = Mock(**{"done.return_value": False})
    monkeypatch.setattr(scheduler, "ForkedCall", Mock(return_value=task))
    return task


@pytest.fixture
def sleep(monkeypatch):
    now = [datetime.now(UTC) + timedelta(seconds=1)]
    monkeypatch.setattr(scheduler, "_now", lambda: now[-1])
    return lambda seconds: now.append(now[-1] + timedelta(seconds=seconds))


@pytest.fixture
def run(queue):
    """The run directory of the first job, which is the only open one."""
    queue.update(queue.find(SECOND), "canceled")
    queue.find(FIRST).runs = ["work/0"]
    run = RunDirectory(queue.folder / "work/0")
    write_text(run.manifest, "{}")
    return run


def log_request(run, kind):
    run.log("wire", {"direction": "down", "kind": kind, "request": kind})


def fail(task, error):
    task.done.return_value = True
    task.result.side_effect = error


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


UNDECIDED = Heartbeat(jobs={FIRST: PENDING})
ABSENT = [None, Heartbeat(), Heartbeat(busy=True, jobs=READY.jobs), FULL, UNDECIDED]


@pytest.mark.parametrize("absent", ABSENT)
def test_job_waits_for_weeks_until_the_coordinator_starts_it_with_a_quorum(queue, sleep, absent):
    sleep(30 * 86400)
    assert step(queue, {"a": READY, "b": absent}) == ["waiting", "waiting"]
    queue.resume(queue.find(FIRST), ALL, start=True)
    assert step(queue, {"a": absent, "b": absent}) == ["waiting", "waiting"]
    assert step(queue, {"a": READY, "b": absent}) == ["running", "waiting"]
    assert queue.find(FIRST).shortfall


@pytest.mark.parametrize("absent", ABSENT)
def test_interrupted_job_waits_for_its_participants_until_the_timeout(queue, run, sleep, absent):
    queue.step(ALL)
    assert not queue.update(queue.find(FIRST), "waiting").shortfall
    assert step(queue, {"a": READY, "b": absent})[0] == "waiting"
    sleep(601)
    assert step(queue, {"a": READY, "b": absent})[0] == "running"


@pytest.mark.parametrize(("is_secure", "state"), [(False, "running"), (True, "waiting")])
def test_only_a_secure_job_waits_long_for_an_offline_client(queue, run, sleep, is_secure, state):
    job = queue.find(FIRST)
    job.is_secure = is_secure
    queue.step(ALL)
    queue.update(job, "waiting")
    queue.step({"a": READY, "b": None})
    sleep(61)
    assert step(queue, {"a": READY, "b": None})[0] == state


def test_finish_cannot_waive_the_quorum_of_a_job_that_never_had_one(queue, run):
    job = queue.find(FIRST)
    job.quorum = 2
    job.participants = ["a"]
    assert not queue.resume(job, ALL, finish=True).waives_quorum


@pytest.mark.parametrize(("quorum", "state"), [(1, "running"), (2, "waiting")])
def test_rejection_is_a_decision_that_outlasts_the_connection(queue, run, quorum, state):
    queue.find(FIRST).quorum = quorum
    assert step(queue, {"a": UNDECIDED, "b": Heartbeat(jobs={FIRST: REJECTED})})[0] == "waiting"
    queue = scheduler.Scheduler(queue.folder, lambda: None)
    assert step(queue, {"a": READY, "b": None})[0] == state
    assert step(queue, ALL)[0] == "running"


def test_completed_job_lists_lost_rounds_before_its_results(queue, task, run):
    run.warn(Notice("converged", code="early_stopping"))
    run.warn(Notice("cut short", code="rounds_interrupted"))
    task.done.return_value = True
    queue.step(ALL)
    queue.step(ALL)
    _, first, results = str(queue.find(FIRST)).splitlines()
    assert "cut short" in first and "work/0" in results


def test_job_is_shown_as_unapproved_only_once_the_client_says_so(queue):
    queue.step(ALL | {"b": Heartbeat(jobs={SECOND: PENDING})})
    assert PENDING not in queue.find(FIRST).detail
    assert PENDING in queue.find(SECOND).detail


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


@pytest.mark.parametrize(
    ("client", "state"), [(None, "waiting"), (FULL, "waiting"), (READY, "failed")]
)
def test_lost_quorum_before_any_release_is_final_unless_a_client_is_away(
    queue, task, client, state
):
    queue.step(ALL)
    task.done.return_value, task.result.side_effect = True, QuorumError()
    assert step(queue, ALL | {"b": client})[0] == state


def test_crashing_job_that_released_nothing_is_given_up(queue, task, run, sleep):
    log_request(run, "query.describe")
    fail(task, DeployError(code="process_died"))
    states = [sleep(60) or step(queue, ALL)[0] for _ in range(10)]
    assert states.count("running") == scheduler.MAX_CRASHES and states[-1] == "failed"


@pytest.mark.parametrize("error", [DeployError(code="process_died"), QuorumError(), DataError()])
def test_job_with_releases_is_retried_forever_with_growing_pauses(queue, task, run, sleep, error):
    log_request(run, STEP)
    fail(task, error)
    states = [sleep(2) or step(queue, ALL)[0] for _ in range(700)]
    starts = [2 * index for index, state in enumerate(states) if state == "running"]
    pauses = [later - earlier for earlier, later in pairwise(starts)]
    assert set(states) == {"running", "waiting"} and len(starts) > 10
    assert pauses == sorted(pauses) and pauses[0] < 10 and 200 < pauses[-1] < 400
    queue.resume(queue.find(FIRST), ALL)
    assert step(queue, ALL)[0] == "running"


@pytest.mark.parametrize(("attempts", "state"), [(1, "failed"), (2, "waiting")])
def test_only_requests_that_a_policy_refused_released_nothing(queue, task, run, attempts, state):
    for _ in range(attempts):
        log_request(run, "train.step")
    refusal = {"event": "unusable reply", "request": "train.step", "error": "BudgetError"}
    run.log("events", refusal)
    fail(task, QuorumError())
    queue.step(ALL)
    assert step(queue, ALL)[0] == state


def test_server_with_a_full_disk_keeps_its_jobs_and_saves_them_later(
    queue, task, sleep, monkeypatch
):
    queue.step(ALL)
    fail(task, disk_full_error())
    with monkeypatch.context() as full:
        full.setattr(scheduler, "write_text", Mock(side_effect=OSError))
        assert not queue.is_saved(queue.update(queue.find(SECOND), "canceled"))
        for _ in range(5):
            sleep(600)
            queue.step(ALL, can_write=False)
            assert queue.find(FIRST).state == "waiting"
    assert step(queue, ALL) == ["running", "canceled"]
    assert scheduler.Scheduler(queue.folder, lambda: None).jobs == queue.jobs


def test_failed_job_can_be_resumed(queue, task, run):
    old = {"id": FIRST, "name": "x", "submitted": "2020-01-01T00:00:00Z", "state": "failed"}
    old |= {"detail": "The worker process died.", "runs": ["work/0"], "clients": [*ALL]}
    write_text(queue.folder / f"state/queue/{FIRST}.json", json.dumps(old | {"crashes": 3}))
    queue = scheduler.Scheduler(queue.folder, lambda: None)
    job = queue.find(FIRST)
    assert step(queue, ALL)[0] == "failed"
    queue.resume(job, ALL)
    assert step(queue, ALL)[0] == "running"
    with raises(DeployError, code="not_resumable"):
        queue.resume(job, ALL)
    queue.update(job, "canceled")
    run.manifest.unlink()
    with raises(DeployError, code="missing_run"):
        queue.resume(job, ALL)


def test_operator_can_finish_a_job_without_a_removed_client_or_a_quorum(queue, task, run):
    job = queue.find(FIRST)
    job.quorum = 2
    queue.step(ALL)
    assert scheduler.ForkedCall.call_args.args[-1] == 2
    assert step(queue, {"a": READY})[0] == "canceled"
    queue.resume(job, ["a"])
    assert step(queue, {"a": READY})[0] == "waiting"
    queue.resume(job, ["a"], finish=True)
    assert step(queue, {"a": READY})[0] == "running"
    assert scheduler.ForkedCall.call_args.args[-1] == 0


def test_removing_a_client_cancels_its_jobs(queue):
    queue.step(ALL)
    assert step(queue, {"a": READY}) == ["canceled", "canceled"]


@pytest.mark.parametrize("absent", [None, FULL])
def test_running_job_names_a_client_for_as_long_as_it_cannot_reply(queue, run, absent):
    job = queue.find(FIRST)
    job.clients = ["north", "south"]
    for heartbeat in (READY, absent, READY):
        assert step(queue, {"north": READY, "south": heartbeat})[0] == "running"
        assert ("south" in job.detail) == (heartbeat is absent) and "north" not in job.detail


def test_status_has_the_losses_so_far_and_waiting_logs_each_once(queue, task, run, monkeypatch):
    replies = []
    queue.step(ALL)
    for index, loss in enumerate([0.625, 0.375, 0.125]):
        RoundReporter(run, 0).end_round(RoundMetrics(index, 2, loss))
        task.done.return_value = index == 2
        queue.step(ALL)
        replies.append(queue.find(FIRST).model_dump(mode="json"))
    assert all(loss in str(JobStatus(**replies[1])) for loss in ("0.625", "0.375"))

    monkeypatch.setattr(submit, "POLL_SECONDS", 0)
    monkeypatch.setattr(submit.JobClient, "_call", Mock(side_effect=replies))
    lines = []
    submit.JobClient("host:1", run.root, run.root).wait(FIRST, lines.append)
    assert [" ".join(lines).count(loss) for loss in ("0.625", "0.375", "0.125")] == [1, 1, 1]


def test_job_starts_after_the_clock_was_set_back(queue, sleep):
    sleep(-3600)
    assert step(queue, ALL)[0] == "running"


def test_running_job_shows_why_a_participant_cannot_reply(queue, run):
    queue.step(ALL)
    queue.step(ALL | {"b": Heartbeat(jobs={FIRST: "HTTP 413"})})
    assert "b: HTTP 413" in queue.find(FIRST).detail


def test_completed_job_shows_its_warnings_but_no_notes(queue, task, run):
    queue.step(ALL)
    run.warn(Notice("north-misfits", code="misfit_clients"))
    run.warn(Notice("silent", code="missing_predictions"))
    run.warn(Notice("minor", code="early_stopping"))
    task.done.return_value = True
    queue.step(ALL)
    job = queue.find(FIRST)
    assert (job.state, job.warnings, job.shortfall) == (
        "completed",
        ["north-misfits", "silent"],
        [],
    )
    assert "north-misfits" in str(job)
