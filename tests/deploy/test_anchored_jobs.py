"""Anchored rounds in deployed jobs: consent, the default bound, and the limit on leakage."""

from __future__ import annotations

import pytest

from fedkd.app.audit import trials
from fedkd.app.deploy.approval.decisions import approve_job, receive_job
from fedkd.app.deploy.approval.leakage import measure_leakage
from fedkd.app.deploy.approval.plan import JobPlan
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import PolicyError
from tests.deploy import hospitals
from tests.deploy.coordinator import ask
from tests.deploy.jobs import approve, details, run_job, submit
from tests.deploy.reviews import configure
from tests.errors import assert_refused, codes, events, raises
from tests.system.anchored import anchoring_clients, held_out_losses

CONSENT = f"{hospitals.CONSENT}allow_anchored_rounds = true\n"


def test_client_without_consent_approves_the_job_but_refuses_its_rounds(tmp_path):
    client = hospitals.deploy(tmp_path) / "clients/a"
    job = submit(client.parents[1])
    assert details(approve(client, job), "allow_anchored_rounds", "allowed") == {False}
    for message_type in ("train.round_student", "train.anchored", "query.anchored"):
        reply = ask(client, job.runs[0], message_type, round_number=1)
        assert_refused(reply, PolicyError, key="allow_validation")


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_consenting_clients_run_rounds_that_are_bounded_unless_they_are_masked(tmp_path, secure):
    root = hospitals.deploy(tmp_path, CONSENT)
    job = submit(root, "rounds.count=2", f"privacy.secure_aggregation={str(secure).lower()}")
    run = run_job(root, job)
    assert anchoring_clients(run) == set(hospitals.NAMES)
    assert None not in held_out_losses(run)
    assert not events(run, event="unusable reply")
    assert bool(read_scenario(run.scenario).plan.anchored.bounded) != secure


@pytest.mark.parametrize("consent", [CONSENT, f"{hospitals.CONSENT}allow_validation = true\n"])
def test_more_rounds_than_the_default_are_never_approved_automatically(tmp_path, consent):
    root = hospitals.deploy(tmp_path, f"{consent}approval.automatic = true\n")
    for count, is_approved in ((5, True), (6, False)):
        job = submit(root, f"rounds.count={count}")
        assert receive_job(root / "clients/a", job.to_bytes()) == is_approved


@pytest.mark.slow
def test_membership_limit_never_vouches_for_all_rounds(tmp_path, monkeypatch):
    monkeypatch.setattr(trials, "ENOUGH_CANDIDATES", trials.MIN_CANDIDATES)
    root = hospitals.deploy(tmp_path, f"{CONSENT}approval.max_membership_auc = 0.999\n")
    client = root / "clients/a"
    job = submit(root)
    receive_job(client, job.to_bytes())
    with raises(PolicyError, key="approval.max_membership_auc", code="partly_measured"):
        approve_job(client, job.id, automatic=True)
    assert "partly_measured" in codes(approve_job(client, job.id))
    leakage = measure_leakage(JobPlan(client, job))
    assert "anchored-update" in leakage.results and "later anchored rounds" in leakage.gaps
    configure(client, teacher={"model": "mlp", "hidden_sizes": [8], "epochs": 1})
    leakage = measure_leakage(JobPlan(client, submit(root, "rounds.count=2")))
    assert "anchored-update" not in leakage.results and "anchored rounds" in leakage.gaps
