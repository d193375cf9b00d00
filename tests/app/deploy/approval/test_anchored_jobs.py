"""Anchored rounds in deployed jobs: consent, the default bound, and the review's warning."""

import pytest

from fedkd.algorithms.anchored import TEACHING, VALIDATION
from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import PolicyError
from tests.algorithms.anchored.skewed_federation import anchoring_clients, held_out_losses, warned
from tests.app.deploy import hospitals
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import allow
from tests.app.deploy.jobs import approve, details, review, run_job, submit
from tests.errors import assert_refused, codes, events, raises
from tests.federation.step_requests import SEND, STEP, StepRequest

CONSENT = allow("exact_statistics", "student_evaluation", "anchored_rounds", "validation")


@pytest.mark.slow
def test_client_without_consent_approves_the_job_but_refuses_its_rounds(tmp_path):
    client = hospitals.deploy(tmp_path) / "clients/a"
    job = submit(client.parents[1])
    assert details(approve(client, job), "step_declined", "kind") == {VALIDATION, TEACHING}
    for message_type, fields, key in (
        (SEND, {"input": "student", "input_round": 1}, "input"),
        (STEP, StepRequest(VALIDATION, 1).fields, "allow.validation"),
        (STEP, StepRequest(TEACHING, 1).fields, "allow.anchored_rounds"),
    ):
        assert_refused(ask(client, job.runs[0], message_type, **fields), PolicyError, key=key)


@pytest.mark.slow
@pytest.mark.parametrize("secure", [False, True])
def test_consenting_clients_run_rounds_that_are_bounded_unless_they_are_masked(tmp_path, secure):
    root = hospitals.deploy(tmp_path, CONSENT)
    job = submit(root, "algorithm.rounds=2", f"privacy.secure_aggregation={str(secure).lower()}")
    run = run_job(root, job)
    assert anchoring_clients(run) == set(hospitals.NAMES)
    assert None not in held_out_losses(run)
    assert not events(run, event="unusable reply")
    assert bool(read_scenario(run.scenario).plan.algorithm.bounded) != secure


@pytest.mark.slow
@pytest.mark.parametrize(("rounds", "size"), [(2, 40), (2, 6), (1, 40)])
def test_three_tiny_sites_take_the_steps_of_the_job(tmp_path, rounds, size):
    names = hospitals.NAMES[:3]
    root = hospitals.deploy(tmp_path, CONSENT, size=size, names=names)
    job = submit(root, f"algorithm.rounds={rounds}", "clients.evaluate_student=false")
    run = run_job(root, job)
    assert anchoring_clients(run) == (set(names) if rounds > 1 else set())
    assert None not in held_out_losses(run)
    assert bool(warned(run, "statistics_skipped")) == (size == 6)


@pytest.mark.slow
def test_tiny_sites_take_no_rounds_without_consent(tmp_path):
    root = hospitals.deploy(tmp_path, size=40)
    run = run_job(root, submit(root, "student.epochs=1", "clients.evaluate_student=false"))
    assert warned(run, "no_validation")
    assert not {VALIDATION, TEACHING} & {entry["kind"] for entry in run.records("ledger")}


@pytest.mark.slow
def test_deployment_that_forbids_both_teachers_and_validation_gives_no_student(tmp_path):
    policy = allow("exact_statistics", "anchored_rounds", "-predictions")
    root = hospitals.deploy(tmp_path, policy, size=40)
    with raises(PolicyError, key="allow.predictions"):
        run_job(root, submit(root))


@pytest.mark.slow
@pytest.mark.parametrize(
    "consent",
    [CONSENT, allow("exact_statistics", "student_evaluation", "validation")],
)
def test_more_rounds_than_the_default_are_never_approved_automatically(tmp_path, consent):
    root = hospitals.deploy(tmp_path, f"{consent}approval.automatic = true\n")
    for count, is_approved in ((5, True), (6, False)):
        job = submit(root, f"algorithm.rounds={count}")
        assert receive_job(root / "clients/a", job.to_bytes()) == is_approved


@pytest.mark.slow
@pytest.mark.parametrize("consent", [(), ("validation",)])
def test_review_warns_of_crafted_students_if_the_client_would_validate(tmp_path, consent):
    root = hospitals.deploy(tmp_path, allow("exact_statistics", *consent))
    found = codes(review(root / "clients/a"))
    assert "membership_exposed" in found
    assert ("crafted_student" in found) == bool(consent)
