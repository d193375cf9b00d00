"""One client cannot waste the others' lifetime budget, and a job can spend a part of it."""

import json
from types import SimpleNamespace

import pytest
from dp_accounting import get_epsilon_gaussian, get_sigma_gaussian

from clients.app import app, client_folder
from clients.client import load_client
from clients.secure_aggregation import SecureAggregationClient
from clients.simulation.faults import ClientCrashError
from fedkd.app.deploy.demo import enroll_clients
from fedkd.app.deploy.enrollment import trust
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import BudgetError, QuorumError
from fedkd.federation.privacy.config import PrivacyConfig
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.secure_aggregation.sizes import size_settings
from fedkd.federation.protocol.messages import ROUND, parse_request, read_refusal
from fedkd.federation.protocol.roster import read_roster
from server.requests import RequestDispatcher
from server.run import run_seed
from server.steps.statistic_collector import planned_noise
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import AGREED_SIZE, set_policy
from tests.app.deploy.jobs import approve, deployed_client_app, run_job, server_run, submit
from tests.app.deploy.reviews import DP_SGD, configure, deploy_reviews
from tests.errors import events, raises

JOB = "teacher.num_features=64", "privacy={epsilon=3, secure_aggregation=true}", "run.max_retries=0"
DP_TEACHERS = "privacy.mechanism={name='dp-sgd', steps=2}"
SIGMA = get_sigma_gaussian(3, 1e-5)


def deploy(root, names="abcde", policy="epsilon = 3\nmax_unmasked_epsilon = 10"):
    client = deploy_reviews(root, policy, names)
    for name in names:
        configure(client.with_name(name), teacher={"num_features": 64})
    return client


def summed(run):
    (event,) = events(run, event="secure aggregation")
    return "".join(event["clients"])


def noise_levels(client):
    return [e["event"]["noise"] for e in read_ledger(client / "state/ledger.jsonl") if e["event"]]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "code", "num_charges"),
    [("share_secrets", "too_few_survivors", 0), ("reveal_shares", "secagg_wrong_share", 1)],
)
def test_wrong_shares_stop_the_job(tmp_path, monkeypatch, method, code, num_charges):
    client = deploy(root := tmp_path / "d")
    honest = getattr(SecureAggregationClient, method)

    def corrupt(session, fields):
        reply = honest(session, fields)
        if session.client.config.name != "b":
            return reply
        garbage = {name: text[::-1] for name, text in json.loads(reply["messages"]).items()}
        return reply | {"messages": json.dumps(garbage)}

    monkeypatch.setattr(SecureAggregationClient, method, corrupt)
    with raises(QuorumError, code=code):
        run_job(root, submit(root, *JOB))
    assert len(noise_levels(client)) == num_charges


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "expected"), [("shares", "abcd"), ("rows", "abcd"), ("survivors", "abcde")]
)
def test_crashed_job_resumes_without_an_absent_client(tmp_path, monkeypatch, step, expected):
    client = deploy(root := tmp_path / "d")
    send = RequestDispatcher.send

    def crash(dispatcher, requests, accept, title=None):
        if step in (title or ""):
            raise KeyboardInterrupt
        return send(dispatcher, requests, accept, title)

    job = submit(root, *JOB)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(RequestDispatcher, "send", crash)
        run_job(root, job)
    run = server_run(root, job)
    config = {"seed": 0, "run-folder": str(run.root)}
    grid = InlineGrid(deployed_client_app(root, "abcd"), 4, config)
    run_seed(grid, read_scenario(run.scenario).plan, 0, run)
    assert run.done and summed(run) == expected
    assert noise_levels(client) == [pytest.approx(SIGMA, rel=1e-3)]


@pytest.mark.slow
@pytest.mark.parametrize("noise", [2000.0, 1e6])
def test_client_that_demands_too_much_noise_is_dropped_and_named(tmp_path, noise):
    client = deploy(root := tmp_path / "d")
    policy = f"mechanism = {{ name = 'gaussian', noise_multiplier = {noise} }}"
    set_policy(client.with_name("b"), policy)
    run = run_job(root, submit(root, *JOB))
    assert run.done and summed(run) == "acde"
    assert [event["clients"] for event in events(run, code="noisy_statistic")] == [["b"]]
    assert noise_levels(client) == [pytest.approx(SIGMA, rel=1e-3)]


def crash_before_upload(monkeypatch, name, *, seed=0, round_index=0):
    """Make a client crash whenever it is asked for its masked values in one round of one seed."""

    def crashing_app(message, context):
        if message.metadata.message_type == "train.step":
            config = load_client(client_folder(context)).config
            current = config.name, config.seed, parse_request(message.content).get(ROUND, 0)
            if current == (name, seed, round_index):
                raise ClientCrashError
        return app(message, context)

    monkeypatch.setattr("tests.app.deploy.jobs.app", crashing_app)


@pytest.mark.slow
def test_client_that_leaves_after_the_first_noisy_sum_does_not_block_the_second(
    tmp_path, monkeypatch
):
    deploy(root := tmp_path / "d", "abcd")

    crash_before_upload(monkeypatch, "b", seed=1)
    job = submit(root, *JOB, "seeds=[0, 1]")
    assert [summed(run_job(root, job, seed)) for seed in (0, 1)] == ["abcd", "acd"]


@pytest.mark.parametrize(
    ("policy", "privacy", "expected"),
    [
        ("", "privacy.mechanism.name='gaussian'", 1.5),
        ("", "privacy.epsilon=1", 1),
        ("", "privacy.epsilon=8", 3),
        ("approval.max_job_epsilon = 2", "privacy.epsilon=8", 2),
    ],
)
def test_review_says_how_much_of_the_budget_a_job_spends(tmp_path, policy, privacy, expected):
    client = deploy(root := tmp_path / "d", "a", f"epsilon = 3\n{policy}")
    lines = approve(client, submit(root, JOB[0], privacy))
    (line,) = (line for line in lines if getattr(line, "code", "") == "job_epsilon")
    assert line.details["epsilon"] == pytest.approx(expected, rel=1e-3)
    assert line.details["exhausts_budget"] == (expected == 3)


@pytest.mark.slow
def test_jobs_spend_their_own_epsilon_until_the_budget_is_exhausted(tmp_path):
    client = deploy(root := tmp_path / "d", "a")
    settings = JOB[0], "privacy.epsilon=2"
    for seed in range(2):
        run_job(root, submit(root, *settings, f"seeds=[{seed}]"), seed)
    assert noise_levels(client) == pytest.approx([get_sigma_gaussian(2, 1e-5)] * 2, rel=1e-3)
    combined = sum(noise**-2 for noise in noise_levels(client)) ** -0.5
    assert 2.85 < get_epsilon_gaussian(combined, 1e-5) <= 3
    with raises(BudgetError, key="epsilon"):
        approve(client, submit(root, *settings, "seeds=[2]"))


@pytest.mark.slow
@pytest.mark.parametrize(("epsilon", "unmasked"), [(4, 20), (20, 6)])
def test_client_whose_budget_went_to_another_job_stops_before_its_peers_pay(
    tmp_path, epsilon, unmasked
):
    # One job costs 3, or 4.5 under collusion. Two cost 4.5, or 6.7.
    peer = deploy(root := tmp_path / "d", "abc", "epsilon = 20")
    short = peer.with_name("b")
    set_policy(short, f"epsilon = {epsilon}\nmax_unmasked_epsilon = {unmasked}")
    first, second = (submit(root, *JOB, "privacy.spare_clients=0") for _ in range(2))
    for name in "abc":
        approve(peer.with_name(name), second)
    run_job(root, first)
    with raises(QuorumError):
        run_without(root, second, absent=None, seed=0)
    assert len(noise_levels(peer)) == 1
    assert not read_refusal(ask(short, first.runs[0], "query.describe"))  # A paid job can resume.

    set_policy(short, "epsilon = 4\nmax_unmasked_epsilon = 20")
    assert summed(run_job(root, second)) == "abc"  # This approves it again.
    combined = sum(noise**-2 for noise in noise_levels(short)) ** -0.5
    assert get_epsilon_gaussian(combined, 1e-5) == pytest.approx(4, rel=1e-3)


def test_approved_job_still_starts_after_another_client_enrolls(tmp_path):
    # Under collusion, the job costs 4.5 among its four clients. Among five, it would cost 5.7.
    client = deploy(root := tmp_path / "d", "abcd", "epsilon = 3\nmax_unmasked_epsilon = 4.5")
    job = submit(root, *JOB)
    approve(client, job)
    enroll_clients(root, {"e": AGREED_SIZE})
    trust(client, root / "server/roster.json", read_roster(root / "server").fingerprint)
    assert not read_refusal(ask(client, job.runs[0], "query.describe"))


@pytest.mark.parametrize(("exact_clients", "expected"), [([], 3.0), ([1], 3.0), ([0], 0.0)])
def test_zero_noise_changes_the_plan_only_if_the_job_allows_it(exact_clients, expected):
    overrides = [{"clients": [index], "mechanism": {"name": "none"}} for index in exact_clients]
    privacy = PrivacyConfig(epsilon=1, mechanism={"name": "gaussian"}, override=overrides)
    reported = {"a": 0.0, "b": 2.0, "c": 3.0, "d": 9.0}
    context = SimpleNamespace(
        plan=SimpleNamespace(privacy=privacy),
        clients=list(reported),
        dispatcher=SimpleNamespace(noise_multipliers=reported),
    )
    assert planned_noise(context, reported) == expected


def run_without(root, job, absent, seed):
    names = [name for name in job.clients if name != absent]
    run = server_run(root, job, seed)
    config = {"seed": seed, "run-folder": str(run.root)}
    grid = InlineGrid(deployed_client_app(root, names), len(names), config)
    run_seed(grid, read_scenario(run.scenario).plan, seed, run)
    return run


@pytest.mark.slow
def test_job_with_dp_teachers_finishes_without_a_client_that_leaves_between_sums(
    tmp_path, monkeypatch
):
    policy = "epsilon = 3\nallow = ['defaults', 'codistillation']"
    deploy(root := tmp_path / "d", "abcd", policy)

    crash_before_upload(monkeypatch, "b", round_index=1)
    rounds = "algorithm={name='consensus', rounds=2, digest_epochs=1}"
    job = submit(root, *JOB, DP_TEACHERS, rounds, "seeds=[0, 1]")
    runs = [run_job(root, job), run_without(root, job, "b", seed=1)]
    sums = ["".join(e["clients"]) for run in runs for e in events(run, event="secure aggregation")]
    assert sums == ["abcd", "acd", "acd", "acd"] and all(run.done for run in runs)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("policy", "privacy"),
    [
        ("", ["privacy={secure_aggregation=true}"]),
        ("epsilon = 2000", [DP_TEACHERS, "privacy.epsilon=1000"]),
    ],
)
def test_sums_that_could_be_subtracted_stop_before_anyone_pays_for_the_next(
    tmp_path, monkeypatch, policy, privacy
):
    client = deploy(root := tmp_path / "d", "abcd", policy)
    (client / "policy.toml").write_text(DP_SGD)  # Its own DP does not protect the others.
    run_job(root, job := submit(root, *JOB, *privacy, "seeds=[0, 1]"))
    with raises(QuorumError, code="secagg_members_missing", value=["b"]):
        run_without(root, job, "b", seed=1)
    assert len(noise_levels(client)) == 1
    with monkeypatch.context() as hostile, raises(QuorumError):
        hostile.setattr("server.steps.prediction_sums._first_sum", lambda _: None)
        hostile.setattr("server.steps.secure_sums.first_sums", lambda _: {})
        hostile.setattr("server.steps.prediction_sums.size_settings", first_sizes)
        run_without(root, job, "b", seed=1)
    refusals = events(server_run(root, job, 1), key="members")
    assert {event["client"] for event in refusals} == set("acd")


def first_sizes(weighting, *_):
    return size_settings(weighting, dict.fromkeys("abcd", 50))
