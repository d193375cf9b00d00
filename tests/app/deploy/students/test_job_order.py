"""A client's student goes back to an older job only if its operator asks."""

import os
import shutil
from datetime import timedelta
from itertools import permutations
from unittest.mock import Mock, patch

import pytest

from fedkd._utils.files import read_json, write_json
from fedkd.app.deploy.scheduler import Scheduler, prepare_job
from fedkd.app.deploy.students import fetch
from fedkd.app.deploy.students.listing import LATEST, Listing
from fedkd.app.deploy.students.personalize import find_client
from fedkd.app.scenario.load import dump_scenario
from fedkd.errors import DeployError
from tests.app.deploy import hospitals
from tests.app.deploy.federation import enroll
from tests.app.deploy.jobs import read_job
from tests.errors import raises

OLD, MIDDLE, NEW = JOBS = "c" * 16, "a" * 16, "b" * 16
TIMES = {job: f"2026-0{month}-01T00:00:00+00:00" for month, job in enumerate(JOBS, 1)}


@pytest.fixture
def completed():
    return list(JOBS)


@pytest.fixture
def client(tmp_path, monkeypatch, completed):
    """A client that has approved three jobs, whose students are empty and go unchecked."""

    def listing(http, job):
        job = completed[-1] if job == LATEST else job
        return Listing(job=job, students={"0": {}}, latest_submitted=TIMES[completed[-1]])

    _, folder = enroll(tmp_path, "a")
    for job, time in TIMES.items():
        write_json(folder / "state" / job / "job.json", {"submitted": time})
    for name in ("_approved_job", "_check_seeds", "_check_size", "check_student"):
        monkeypatch.setattr(fetch, name, Mock())
    monkeypatch.setattr(fetch, "approved_jobs", lambda _: JOBS)
    monkeypatch.setattr(fetch, "_request_listing", listing)
    monkeypatch.setattr(fetch, "_download", lambda *args: args[-1].mkdir(parents=True))
    return folder


def in_service(client):
    return (client / "student").resolve(strict=True).name.removesuffix("-0")


@pytest.mark.parametrize("order", list(permutations(JOBS)))
def test_link_only_moves_forward_in_any_order_of_arrival(client, order):
    for count, job in enumerate(order, 1):
        fetch.receive_students(client, job)
        shutil.rmtree(client / "state" / job)
        client = client.rename(client.with_name(job))
        assert in_service(client) == max(order[:count], key=JOBS.index)
    assert len(list(client.glob("students/*"))) == 3


def test_student_without_recorded_times_is_not_replaced_by_an_older_one(client):
    (client / f"students/{NEW}-0").mkdir(parents=True)
    (client / "student").symlink_to(f"students/{NEW}-0")
    fetch.receive_students(client, OLD)
    assert in_service(client) == NEW


def test_choice_of_the_operator_holds_until_another_job_completes(client, completed):
    completed.remove(NEW)
    fetch.fetch_students(client, OLD)
    fetch.receive_students(client, MIDDLE)
    assert in_service(client) == OLD
    completed.append(NEW)
    fetch.receive_students(client, NEW)
    assert in_service(client) == NEW


@pytest.mark.parametrize("job", [NEW, LATEST])
def test_server_cannot_understate_its_newest_job_to_bring_back_an_older_one(client, job):
    lie = Listing(job=NEW, students={"0": {}}, latest_submitted=TIMES[OLD])
    with patch.object(fetch, "_request_listing", return_value=lie):
        fetch.fetch_students(client, job)
    fetch.receive_students(client, MIDDLE)
    assert in_service(client) == NEW


def test_job_from_the_future_is_reported_and_naming_a_job_resumes_updates(client, completed):
    write_json(client / "state" / OLD / "job.json", {"submitted": "2999-01-01T00:00:00Z"})
    completed.remove(NEW)
    fetch.receive_students(client, OLD)
    with raises(DeployError, code="older_job"):
        fetch.receive_students(client, MIDDLE)
    fetch.fetch_students(client, MIDDLE)
    completed.append(NEW)
    fetch.receive_students(client, NEW)
    assert in_service(client) == NEW


@pytest.mark.parametrize("time", ["~", "2999-01-01T00:00:00"])
def test_invalid_times_do_not_stop_updates(client, time):
    with pytest.raises(ValueError, match="latest_submitted"):
        Listing(job=OLD, students={"0": {}}, latest_submitted=time)
    write_json(client / "state" / OLD / "job.json", {"submitted": time})
    fetch.receive_students(client, OLD)
    fetch.receive_students(client, NEW)
    assert in_service(client) == NEW


@pytest.mark.parametrize("deleted", [(), (NEW,), JOBS])
def test_going_back_needs_the_name_of_the_job(client, completed, deleted):
    fetch.fetch_students(client)
    for job in deleted:
        shutil.rmtree(client / "state" / job)
    completed.remove(NEW)
    with raises(DeployError, code="older_job"):
        fetch.fetch_students(client)
    assert in_service(client) == NEW
    fetch.fetch_students(client, OLD)
    assert in_service(client) == OLD
    fetch.fetch_students(client)
    assert in_service(client) == MIDDLE


def test_personalization_ignores_file_times_and_follows_the_operator(client):
    for index, job in enumerate(JOBS):
        run = client / "state" / job / "0"
        write_json(run / "client.json", {})
        (run / "student").mkdir()
        for path in run.iterdir():
            os.utime(path, (9 - index, 9 - index))
    assert find_client(client, None, None).student == client / "state" / NEW / "0/student"
    assert find_client(client, None, client / "other").data.parent.name == NEW
    fetch.fetch_students(client, MIDDLE)
    assert find_client(client, None, None).data.parent.name == MIDDLE


def test_jobs_stay_in_order_after_the_clock_of_the_server_was_set_back(tmp_path):
    server = hospitals.deploy(tmp_path) / "server"
    scenario = dump_scenario(read_job(server / "scenario.toml"))
    first = prepare_job(server, scenario)
    first.submitted += timedelta(hours=1)
    Scheduler(server, Mock()).update(first, "completed")
    run = server / prepare_job(server, scenario).runs[0]
    assert read_json(run.with_name("job.json"))["submitted"] > first.submitted.isoformat()
