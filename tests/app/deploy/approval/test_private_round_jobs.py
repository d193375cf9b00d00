"""Deployed clients let votes share the budget of their statistics, and never spend more."""

import pytest

from fedkd._utils.files import read_arrays
from fedkd.algorithms.votes import STATISTICS_SHARE
from fedkd.app.deploy.approval.consent import find_consent, record_consent
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.report.leakage import describe_choices
from fedkd.data.types.storage import fingerprint
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.federation.protocol.roster import ROSTER_FILE, read_roster
from fedkd.federation.releases.drawn_queries import Template
from fedkd.models.safe_load import weights_hash
from fedkd.results.seed_result import read_result
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.fetching import download
from tests.app.deploy.hospitals import deploy
from tests.app.deploy.jobs import approve, details, review, run_job, submit
from tests.errors import assert_refused
from tests.federation.step_requests import SEND, STEP, StepRequest, array_fields

POLICY = "epsilon = 20\nallow = ['defaults', 'votes', 'validation']\n"
JOB = (
    "privacy.epsilon=4",
    "algorithm.rounds=2",
    "student.hidden_sizes=[16]",
    "clients.evaluate_student=false",
)


def spent(client):
    return compute_epsilon(open_budget(client / "state", "").ledger.events, 1e-5)


def ask_statistics(client, job, **fields):
    request = {"step": "table_statistics", "moments": 0, "num_bins": 4}
    request["transfer_id"] = Template.of(job.public[0].transfer).id
    return ask(client, job.runs[0], STEP, **request | fields)


@pytest.fixture(scope="module", params=[False, pytest.param(True, marks=pytest.mark.slow)])
def finished(request, tmp_path_factory):
    root = deploy(tmp_path_factory.mktemp("private"), POLICY)
    job = submit(root, *JOB, f"privacy.secure_aggregation={str(request.param).lower()}")
    forecast = JobPlan(root / "clients/a", job).epsilon
    return root, job, run_job(root, job), forecast


@pytest.fixture(scope="module")
def large(tmp_path_factory):
    """A deployment whose roster has 5,000 samples for each of its four clients."""
    root = deploy(tmp_path_factory.mktemp("large"), POLICY)
    roster = read_roster(root / "server")
    members = tuple(member.model_copy(update={"num_samples": 5000}) for member in roster.members)
    roster.model_copy(update={"members": members}).write(root / "server" / ROSTER_FILE)
    return root


def test_job_with_votes_costs_what_the_client_forecast(finished):
    root, _, run, forecast = finished
    assert read_result(run).num_rounds == 2
    assert details(describe_choices([read_result(run)]), "dp_rounds", "num_rounds") == {2}
    assert spent(root / "clients/a") == pytest.approx(forecast)
    assert forecast == pytest.approx(4, rel=1e-3)


def test_no_further_request_gets_new_noise_or_another_charge(finished):
    root, job, run, forecast = finished
    client = root / "clients/a"
    (transfer_id,) = {e["set"] for e in run.records("ledger") if e["kind"] == "votes"}
    scores = read_arrays(run.root / "rounds/once" / f"{fingerprint(['model 1'])}.npz")["scores"]
    assert not list(client.glob("state/*/*/inputs/1/model/*.bin")), "the second round deletes it"
    columns = read_arrays(run.root / "rounds/once" / f"{fingerprint(['columns 1'])}.npz")["weights"]
    hashes = [array_fields("any", 1, values)["sha256"] for values in (scores, columns)]

    def request(index, **fields):
        fields |= StepRequest("votes", index, transfer_id, hashes).fields
        return ask(client, job.runs[0], STEP, **fields)

    before = request(1)
    other = ask(client, job.runs[0], SEND, **array_fields("model", 1, scores + 1))
    assert_refused(other, PolicyError)
    after = request(1, request_id="again", budget_share=1.0)
    if job.scenario["privacy"]["secure_aggregation"]:
        assert_refused(after, ReleaseError, key="query")
    else:
        assert before[ARRAYS]["votes"].data == after[ARRAYS]["votes"].data
        assert_refused(ask_statistics(client, job), PolicyError, code="second_split")
    for index in (0, 3, 4):
        assert_refused(request(index), ReleaseError, key="round")
    assert spent(client) == pytest.approx(forecast)


def test_client_can_fetch_the_student_that_its_votes_paid_for(finished):
    root, _, run, _ = finished
    (student,) = download(root / "clients/a", run)
    assert weights_hash(student) == weights_hash(run.root / "student")


def test_second_job_with_votes_is_not_forecast_as_a_free_replay(finished):
    root, _, _, forecast = finished
    assert JobPlan(root / "clients/a", submit(root, *JOB, "name='again'")).epsilon > 1.2 * forecast


@pytest.mark.slow
def test_statistics_with_the_whole_budget_rule_out_votes(tmp_path):
    root = deploy(tmp_path, POLICY)
    client = root / "clients/a"
    approve(client, job := submit(root, *JOB))
    assert_refused(ask_statistics(client, job, budget_share=2.0), PolicyError, key="budget_share")
    assert not read_refusal(ask_statistics(client, job))
    reply = ask(client, job.runs[0], STEP, **StepRequest("votes", 1).fields)
    assert_refused(reply, PolicyError, code="second_split")
    reply = ask_statistics(client, job, budget_share=STATISTICS_SHARE)
    assert_refused(reply, PolicyError, code="second_split")


@pytest.mark.slow
def test_client_without_consent_gives_its_statistics_the_whole_budget(tmp_path):
    root = deploy(tmp_path, POLICY)
    client = root / "clients/b"
    set_policy(client, "epsilon = 20\n")
    for name, allowed in (("a", True), ("b", False)):
        lines = review(root / "clients" / name, *JOB)
        assert details(lines, "budget_split", "allowed") == {allowed}
    approve(client, job := submit(root, *JOB))
    reply = ask_statistics(client, job, budget_share=STATISTICS_SHARE)
    assert_refused(reply, PolicyError, key="budget_share")
    assert_refused(
        ask(client, job.runs[0], STEP, **StepRequest("votes", 1).fields),
        PolicyError,
        key="allow.votes",
    )


@pytest.mark.slow
def test_review_forecasts_with_the_share_that_the_server_would_choose(tmp_path):
    client = deploy(tmp_path, POLICY) / "clients/a"

    def required(*changes):
        lines = review(client, "privacy.epsilon=4", "student.hidden_sizes=[16]", *changes)
        (size,) = details(lines, "signal", "required") | details(lines, "low_signal", "required")
        return size

    with_votes = required("privacy.statistics_only=false")
    assert required() == with_votes > required("privacy.statistics_only=true")


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        # There are 20,000 samples in two classes, and a client's noise is 3.73 at ε = 1.
        (["privacy.epsilon=4"], 22),  # 5 √(2,000 / 100), since a tenth of the samples is the limit
        (["privacy.epsilon=1"], 18),  # 5 √(10,000 / (3.73 √4) / 100)
        (["privacy.epsilon=1", "privacy.secure_aggregation=true"], 22),  # with half the variance
        (["privacy.epsilon=1", "algorithm.rounds=3"], 3),
    ],
)
def test_client_derives_the_rounds_from_the_sizes_in_the_job(large, changes, expected):
    assert details(review(large / "clients/a", *changes), "num_rounds", "num_rounds") == {expected}


def test_invitation_shows_the_longest_schedule_and_its_consent_covers_a_shorter_one(large):
    job = submit(large, "privacy.epsilon=1")
    invited = job.model_copy(update={"signal_to_noise": None})
    client = large / "clients/a"
    assert [len(JobPlan(client, j).schedule.by_name["votes"]) for j in (invited, job)] == [30, 18]
    record_consent(client, invited, "operator")
    assert find_consent(client, job)
    record_consent(client, job.model_copy(update={"signal_to_noise": 0.0}), "operator")
    assert not find_consent(client, job), "an invitation that showed five rounds"


@pytest.mark.slow
def test_refusal_of_a_secure_job_without_dp_names_the_missing_epsilon(tmp_path):
    root = deploy(tmp_path, POLICY)
    lines = review(root / "clients/a", "privacy.secure_aggregation=true")
    assert details(lines, "refused", "key") == {"privacy.epsilon"}
