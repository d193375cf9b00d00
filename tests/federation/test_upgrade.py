"""Jobs and consent end with their protocol version. Students and spent budgets outlive it."""

import pytest
from flwr.app import Context, RecordDict

import fedkd
from fedkd._utils.files import write_json
from fedkd.app.deploy.approval.consent import find_consent, record_consent
from fedkd.app.deploy.approval.decisions import (
    pending_jobs,
    receive_job,
    reject_job,
    review_job,
)
from fedkd.app.deploy.approval.job_checks import parse_job
from fedkd.app.deploy.scheduler import Scheduler
from fedkd.app.engines.apps import server_app
from fedkd.errors import DataError, DeployError, ScenarioError
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.protocol.messages import read_refusal
from fedkd.methods import METHODS
from fedkd.results.seed_result import read_result
from tests.app.deploy.coordinator import ask, forge
from tests.app.deploy.fetching import completed, download
from tests.app.deploy.jobs import approve, run_job, server_run, submit
from tests.app.deploy.reviews import configure, deploy_reviews
from tests.errors import assert_refused, raises, run_cli
from tests.protocol_version import other_protocol


@pytest.mark.slow
def test_fetching_a_job_with_a_removed_setting_names_a_remedy_for_the_client(tmp_path, monkeypatch):
    client = deploy_reviews(root := tmp_path / "d")
    folder = run_job(root, submit(root))
    monkeypatch.delitem(METHODS.builtin_paths, "cross-entropy")
    # An earlier test's plugin would still provide the method, if it imports its class.
    monkeypatch.setattr(type(METHODS), "_plugin_classes", lambda _: {})
    with raises(ScenarioError, key="method.0.name", mentions="ask the coordinator"):
        download(client, folder)


def test_only_an_outdated_job_can_have_a_removed_setting(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    job = submit(root)
    capped = forge(job, aggregation={"max_client_weight": 0.5})
    with raises(ScenarioError, key="aggregation.max_client_weight"):
        approve(client, capped)
    with other_protocol(1):
        # A client checks the student that it fetches against these settings.
        assert parse_job(capped, client).student == parse_job(job, client).student
        with raises(DeployError, code="outdated_job"):
            approve(client, capped)


@pytest.mark.slow
@pytest.mark.whole_run
@pytest.mark.parametrize("offset", [-1, 1])
def test_client_refuses_a_job_of_another_protocol(tmp_path, offset):
    with other_protocol(offset):
        client = deploy_reviews(root := tmp_path / "d")
        approve(client, old := submit(root))
        assert not read_refusal(ask(client, old.runs[0], "query.describe"))
    assert_refused(ask(client, old.runs[0], "query.describe"), DeployError, code="outdated_job")
    assert not pending_jobs(client)
    with raises(DeployError, code="outdated_job"):
        approve(client, old)

    approve(client, new := submit(root))
    assert not read_refusal(ask(client, new.runs[0], "query.describe"))
    assert_refused(ask(client, old.runs[0], "query.describe"), DeployError, code="outdated_job")


@pytest.mark.whole_run
@pytest.mark.parametrize("state", ["waiting", "running"])
def test_server_ends_an_open_job_of_another_protocol(tmp_path, state):
    with other_protocol():
        deploy_reviews(root := tmp_path / "d")
        runs = [server_run(root, submit(root)) for _ in range(2)]
    runs.append(server_run(root, submit(root)))
    queue = Scheduler(root / "server", print)
    for folder, saved in zip(runs, (state, "completed", state), strict=True):
        queue.update(completed(folder), saved)

    queue = Scheduler(root / "server", print)
    old, finished, new = (queue.find(folder.root.parent.name) for folder in runs)
    assert (old.state, finished.state, new.state) == ("failed", "completed", state)
    with raises(DeployError, code="outdated_job"):
        queue.resume(old, ["a"], finish=True)
    config = {"seed": 0, "run-folder": str(runs[0].root)}
    with raises(DeployError, code="outdated_job"):
        server_app()(None, Context(1, 1, {}, RecordDict(), config))


def test_consent_in_advance_lapses_with_its_protocol(tmp_path):
    with other_protocol():
        client = deploy_reviews(root := tmp_path / "d")
        record_consent(client, old := submit(root), "operator")
        assert find_consent(client, submit(root))
    assert not receive_job(client, old.to_bytes())
    assert not receive_job(client, submit(root).to_bytes())


@pytest.mark.slow
@pytest.mark.parametrize("has_approved", [False, True])
def test_standing_policy_waits_for_the_operator_under_a_new_protocol(tmp_path, has_approved):
    with other_protocol():
        client = deploy_reviews(root := tmp_path / "d", "approval.automatic = true")
        if has_approved:
            assert receive_job(client, submit(root).to_bytes())
    job = submit(root)
    assert not receive_job(client, job.to_bytes())
    assert "new_protocol" in {getattr(line, "code", "") for line in review_job(client, job.id)}
    reject_job(client, job.id)
    assert not receive_job(client, submit(root).to_bytes())
    approve(client, job)
    assert receive_job(client, submit(root).to_bytes())


@pytest.mark.slow
@pytest.mark.parametrize(("mechanism", "is_reused"), [("gaussian", False), ("dp-sgd", True)])
def test_student_budget_and_private_teacher_outlive_their_protocol(tmp_path, mechanism, is_reused):
    settings = "teacher.num_features=64", f"privacy={{epsilon=3, mechanism.name='{mechanism}'}}"
    with other_protocol():
        client = deploy_reviews(root := tmp_path / "d", "epsilon = 20")
        configure(client, teacher={"num_features": 64})
        folder = run_job(root, submit(root, *settings))
    (spent,) = open_budget(client / "state", "").ledger.events
    assert fedkd.load_student(*download(client, folder))
    run_job(root, submit(root, *settings))
    events = open_budget(client / "state", "").ledger.events
    assert sum(event.count for event in events) == spent.count * (1 if is_reused else 2)


@pytest.mark.slow
@pytest.mark.whole_run
def test_run_that_is_too_old_to_read_keeps_its_student_and_ledger(tmp_path):
    deploy_reviews(root := tmp_path / "d")
    folder = run_job(root, submit(root))
    write_json(folder.root / "environment.json", {"packages": {"fedkd": "0.10.0"}})
    assert read_result(folder)
    write_json(folder.root / "environment.json", {"packages": {"fedkd": "0.9.0"}})
    folder.scenario.write_text(f"unknown = 1\n{folder.scenario.read_text()}")
    for command in ("audit", "report"):
        with raises(DataError, code="outdated_run"):
            run_cli(command, folder.root)
    assert fedkd.load_student(folder.root)
    run_cli("ledger", folder.root)
