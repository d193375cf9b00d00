"""Four hospitals train a student from a schema alone. The coordinator has no row at all."""

from dataclasses import replace

import numpy as np
import pytest
from huggingface_hub import ModelCard

import fedkd
from fedkd._utils.files import read_arrays
from fedkd.app.deploy import scheduler
from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.report.page import render_report
from fedkd.app.report.summary import summarize
from fedkd.app.run.task_type import make_plan
from fedkd.data.schema import DataSchema
from fedkd.data.types.table import TableRows
from fedkd.errors import DeployError, PolicyError, ReleaseError
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.releases.drawn_queries import Template
from fedkd.generators import TableGenerator, schema_generator
from fedkd.results.seed_result import read_result
from tests.announcements import announced_steps
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.hospitals import NAMES, deploy
from tests.app.deploy.jobs import approve, read_job, run_job, submit
from tests.errors import assert_refused, raises
from tests.federation.step_requests import STEP
from tests.patients import PATIENT_SCHEMA, patients

INPUTS = DataSchema.from_dict({"fields": PATIENT_SCHEMA["fields"][:-1]})


def accuracy(run):
    test = patients(300, 99)
    labels = fedkd.load_student(run.root / "student").predict(test)
    return np.mean(test.outcome == list(labels))


def releases(run, client):
    return {e["kind"] for e in run.records("ledger") if e["client"] == client and e["arrays"]}


def review_codes(client, job):
    receive_job(client, job.to_bytes())
    lines = review_job(client, job.id)
    lines = [line for line in lines if getattr(line, "code", "") != "step_declined"]
    return {getattr(line, "details", {}).get("kind") or getattr(line, "code", "") for line in lines}


@pytest.mark.slow
def test_job_has_no_rows_and_a_hospital_may_keep_its_statistics(tmp_path):
    root = deploy(tmp_path)
    set_policy(root / "clients/d")
    remote = read_job(root / "server/scenario.toml", ["run.backend='remote'"])
    assert make_plan(remote).num_transfer == 400
    job = submit(root)
    assert not (job.public[0].transfer or job.public[0].test)
    codes = review_codes(root / "clients/a", job)
    assert {"table_statistics", "sampled_queries"} <= codes
    assert "coverage_failed" not in codes
    assert "table_statistics" not in review_codes(root / "clients/d", job)
    run = run_job(root, job)
    assert releases(run, "a") == {"table_statistics", "probabilities", "evaluation"}
    assert releases(run, "d") == {"probabilities"}
    assert accuracy(run) > 0.85
    assert read_result(run).clients["a"]["student"]["accuracy"] > 0.75
    reply = ask(root / "clients/d", job.runs[0], STEP, step="table_statistics")
    assert_refused(reply, ReleaseError, key="step")  # It is not in this client's schedule.


@pytest.mark.slow
def test_clients_whose_rounding_differs_agree_on_the_transfer_set(tmp_path, monkeypatch):
    sample = TableGenerator.sample
    calls = []

    def jittered(generator, *arguments):
        rows = sample(generator, *arguments)
        calls.append(arguments)
        return replace(rows, numbers=rows.numbers * (1 + 1e-15 * len(calls)))

    monkeypatch.setattr(TableGenerator, "sample", jittered)
    root = deploy(tmp_path)
    run = run_job(root, submit(root))
    assert not [event for event in run.records("events") if event["event"] == "unusable reply"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "setting", "key"),
    [
        ("", "privacy.secure_aggregation=true", "allow.exact_statistics"),
        ("", "privacy.statistics_only=true", "allow.exact_statistics"),
        ("statistics = []", "privacy.epsilon=1", "privacy.statistics"),
    ],
)
def test_job_that_cannot_do_without_a_declined_statistic_is_refused(tmp_path, policy, setting, key):
    root = deploy(tmp_path, policy)
    with raises(PolicyError, key=key):
        JobPlan(root / "clients/a", submit(root, setting))


@pytest.mark.slow
def test_client_accepts_one_generator_for_the_approved_schema(tmp_path):
    root = deploy(tmp_path)
    client = root / "clients/a"
    job = submit(root)
    approve(client, job)

    def refusal(data):
        reply = ask(client, job.runs[0], "query.describe", generator=data)
        return (failure := read_refusal(reply)) and failure.code

    valid = schema_generator(INPUTS, 2)
    other = valid.kind.build(valid.parameters | {"bias": np.ones(2)})
    assert refusal("text") == "invalid_field"
    assert refusal(b"junk") == "invalid_generator"
    assert refusal(schema_generator(INPUTS, 3).to_bytes()) == "wrong_generator"
    assert refusal(schema_generator(INPUTS.select(["age"]), 2).to_bytes()) == "wrong_generator"
    assert refusal(valid.to_bytes()) is refusal(valid.to_bytes()) is None
    assert refusal(other.to_bytes()) == "second_generator"


@pytest.mark.slow
def test_no_seed_gets_exact_histograms_with_other_bins(tmp_path):
    root = deploy(tmp_path)
    client = root / "clients/a"
    approve(client, job := submit(root, "seeds=[0, 1]"))
    request = {"step": "table_statistics", "moments": 2}
    request["transfer_id"] = Template.of(job.public[0].transfer).id
    assert not read_refusal(ask(client, job.runs[0], STEP, num_bins=12, **request))
    reply = ask(client, job.runs[1], STEP, num_bins=11, **request)
    assert_refused(reply, PolicyError, key="num_bins", code="unplanned_query")


@pytest.mark.slow
def test_job_without_teachers_cannot_have_one_evaluated(tmp_path):
    root = deploy(tmp_path)
    client = root / "clients/a"
    approve(client, job := submit(root, "privacy.statistics_only=true"))
    generator = {"generator": schema_generator(INPUTS, 2).to_bytes()}
    assert_refused(ask(client, job.runs[0], "evaluate", **generator), ReleaseError, key="step")
    assert not list(client.rglob("teacher.json"))


@pytest.mark.slow
@pytest.mark.parametrize("has_teachers", [False, True])
def test_review_lists_only_the_evaluations_that_the_client_serves(tmp_path, has_teachers):
    root = deploy(tmp_path)
    set_policy(root / "clients/b", "allow = ['defaults', 'exact_statistics']")
    job = submit(root, *([] if has_teachers else ["privacy.statistics_only=true"]))
    kinds = {"local_evaluation", "evaluation", "evaluate"}
    # Without a test set, there is no baseline for which a teacher would be evaluated.
    assert review_codes(root / "clients/a", job) & kinds == kinds - {"evaluate"}
    assert not review_codes(root / "clients/b", job) & kinds


@pytest.mark.slow
@pytest.mark.parametrize(("settings", "expected"), [([], True), (["privacy.epsilon=1"], False)])
def test_check_lists_test_metrics_unless_dp_withholds_them(tmp_path, settings, expected):
    file = deploy(tmp_path) / "server/scenario.toml"
    plan = make_plan(read_job(file, ["run.backend='remote'", *settings]))
    assert "local_evaluation" in announced_steps(plan)
    assert ("evaluation" in announced_steps(plan)) == expected


@pytest.mark.slow
def test_completed_dp_job_states_its_epsilon_and_claims_no_teachers(tmp_path):
    root = deploy(tmp_path, "epsilon = 3\n")
    run = run_job(root, submit(root, "privacy.epsilon=3", "student.epochs=1"))
    scheduler.run_job(root / "server", [str(run.root.relative_to(root / "server"))], quorum=1)
    card = ModelCard.load(run.root / "student/README.md")
    assert card.data["differential_privacy"]["epsilon"] == pytest.approx(3, abs=0.05)
    assert "| a | table_statistics | gaussian |" in card.text
    assert "teacher" not in card.text.lower()
    results = [read_result(run)]
    report = render_report(results, summarize(results))
    assert "teachers" not in report and "decline the rounds" in report


@pytest.mark.slow
def test_job_cannot_smuggle_rows_or_ask_for_too_many(tmp_path):
    root = deploy(tmp_path)
    job = submit(root)
    rows = Template.of(job.public[0].transfer).placeholders(60)
    crafted = job.model_copy(
        update={"public": {0: job.public[0].model_copy(update={"test": rows})}}
    )
    with raises(DeployError, code="malformed_job"):
        JobPlan(root / "clients/a", crafted)
    with raises(DeployError, key="data.transfer.max_samples"):
        submit(root, "data.transfer.max_samples=10_000_000")


@pytest.mark.slow
def test_second_job_replays_the_noisy_statistics_at_no_cost(tmp_path):
    root = deploy(tmp_path, "epsilon = 3\n")
    runs = [run_job(root, submit(root, "privacy.epsilon=3")) for _ in range(2)]
    first, second = (read_arrays(run.statistic("table_statistics")) for run in runs)
    assert first["_stddev"] > 0
    assert np.array_equal(first["histograms"], second["histograms"])
    assert releases(runs[1], "a") == {"table_statistics"}
    assert max(e["epsilon_spent"] or 0 for e in runs[1].records("ledger")) <= 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting", ["privacy.secure_aggregation=true", "data.transfer.from='schema'"]
)
def test_other_jobs_without_rows(tmp_path, setting):
    root = deploy(tmp_path)
    run = run_job(root, submit(root, setting))
    assert accuracy(run) > 0.8
    assert not [event for event in run.records("events") if event["event"] == "unusable reply"]


@pytest.mark.slow
def test_no_row_of_a_patient_reaches_the_server(tmp_path):
    """tests/end_to_end/test_heart_disease.py runs a job without rows over the network."""
    root = deploy(tmp_path)
    run = run_job(root, submit(root))
    assert accuracy(run) > 0.85
    stored = {file.name for file in (root / "server").rglob("*.inputs")}
    assert stored == {"template.inputs", "test.inputs", "transfer.inputs"}
    assert not run.public_inputs("test")
    transfer = run.public_inputs("transfer")
    assert isinstance(transfer, TableRows)
    real = {value for index in range(len(NAMES)) for value in patients(200, index).glucose}
    assert real.isdisjoint(transfer.to_python().glucose)
