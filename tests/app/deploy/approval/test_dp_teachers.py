"""DP-SGD and PATE teachers share one budget with the statistics behind their queries."""

import dp_accounting
import pytest

from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.app.run.task_type import make_plan
from fedkd.errors import PolicyError, ScenarioError
from fedkd.federation.privacy.accountant import compute_unmasked_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.discrete_gaussian import NoiseShare
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from fedkd.results.seed_result import read_result
from tests.app.deploy.coordinator import ask
from tests.app.deploy.hospitals import deploy
from tests.app.deploy.jobs import approve, review, run_job, submit
from tests.app.deploy.sequences import ask_statistic, statistic_fields
from tests.app.prepare.scenarios import hospitals, shops
from tests.end_to_end.small import run
from tests.errors import assert_refused, raises
from tests.federation.step_requests import STEP

DP_SGD = "privacy.mechanism={name='dp-sgd', steps=3}"
PATE = "privacy.mechanism={name='pate', num_teachers=2}"
JOB = ("privacy.epsilon=4", "clients.evaluate_student=false", "student.epochs=2")


def composed_epsilon(events):
    accountant = dp_accounting.pld.PLDAccountant(value_discretization_interval=1e-3)
    for event in events:
        accountant.compose(dp_accounting.GaussianDpEvent(event["noise"]), event.get("count", 1))
    return accountant.get_epsilon(1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("build", "mechanism", "methods"),
    [
        (hospitals, {"name": "dp-sgd"}, ["knot", "lelp"]),
        (hospitals, {"name": "pate", "num_teachers": 2}, ["knot"]),
        (shops, {"name": "dp-sgd"}, ["knot"]),
    ],
)
def test_simulation_adds_the_charged_noise_and_spends_one_budget(
    tmp_path, monkeypatch, build, mechanism, methods
):
    add_to = NoiseShare.add_to
    added = set()

    def record(share, values, stream):
        added.add(share.noise_multiplier)
        return add_to(share, values, stream)

    monkeypatch.setattr(NoiseShare, "add_to", record)
    changes = {"privacy.epsilon": 8, "privacy.mechanism": mechanism, "run.baselines": False}
    scenario = build(tmp_path, method=[{"name": name} for name in methods], **changes)
    make_plan(scenario)
    folder = run(scenario)
    entries = [entry for entry in folder.records("ledger") if entry["client"] == "client-0"]
    events = [entry["event"] for entry in entries if entry["event"]]
    assert composed_epsilon(events) == pytest.approx(8, rel=2e-3)
    assert added == {events[0]["noise"]}
    assert events[0]["noise"] == pytest.approx(
        2**0.5 * dp_accounting.get_sigma_gaussian(8, 1e-5), 1e-3
    )
    result = read_result(folder)
    assert result.has_independent_teachers
    if mechanism["name"] == "dp-sgd":
        assert min(scores["accuracy"] for scores in result.methods.values()) > 0.75


@pytest.mark.slow
@pytest.mark.parametrize("secure", ["false", "true"])
@pytest.mark.parametrize("mechanism", [DP_SGD, PATE], ids=["dp-sgd", "pate"])
def test_job_costs_what_the_client_forecast(tmp_path, mechanism, secure):
    root = deploy(tmp_path, "epsilon = 4\nmax_unmasked_epsilon = 20\n")
    client = root / "clients/a"
    settings = (*JOB, mechanism, f"privacy.secure_aggregation={secure}")
    assert review(client, *settings)
    job = submit(root, *settings)
    plan = JobPlan(client, job)
    run_job(root, job)
    events = open_budget(client / "state", "").ledger.events
    spent = composed_epsilon(event.to_dict() for event in events)
    assert [spent, plan.epsilon] == pytest.approx([4, 4], rel=2e-3)
    worst = plan.unmasked_epsilon or plan.epsilon
    assert compute_unmasked_epsilon(events, 1e-5) == pytest.approx(worst, rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", [DP_SGD, PATE], ids=["dp-sgd", "pate"])
def test_statistics_are_drawn_once_even_after_a_second_approval(tmp_path, mechanism):
    root = deploy(tmp_path, "epsilon = 20\n")
    client = root / "clients/a"
    approve(client, job := submit(root, *JOB, mechanism, "seeds=[0, 1]"))
    first = ask_statistic(root, job, "a")[ARRAYS]
    assert JobPlan(client, job).epsilon == pytest.approx(4, rel=1e-3)
    approve(client, job)
    again = ask_statistic(root, job, "a")[ARRAYS]
    assert all(first[name].data == again[name].data for name in first)
    other = ask(client, job.runs[0], STEP, **statistic_fields(job) | {"num_bins": 4})
    assert_refused(other, PolicyError, code="second_query")
    assert len(open_budget(client / "state", "").ledger.events) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "policy",
    [
        "mechanism = { name = 'dp-sgd' }",
        "allowed_mechanisms = ['dp-sgd']",
        "allow = ['defaults', '-noisy_statistics']",
    ],
)
def test_client_that_only_allows_a_teacher_sends_no_statistics(tmp_path, policy):
    root = deploy(tmp_path, f"epsilon = 20\n{policy}\n")
    approve(root / "clients/a", job := submit(root, *JOB, DP_SGD))
    assert read_refusal(ask_statistic(root, job, "a")).key == "step"


def test_cost_of_statistics_is_refused_with_public_queries(tmp_path):
    privacy = {"epsilon": 1, "mechanism": {"name": "dp-sgd", "statistics_cost": 5}}
    with raises(ScenarioError, key="privacy.mechanism.statistics_cost"):
        make_plan(hospitals(tmp_path, privacy=privacy, **{"data.transfer.from": "train"}))


@pytest.mark.slow
def test_printed_limits_and_worst_case_cover_the_statistics_and_the_teacher(tmp_path):
    changes = {"privacy.epsilon": 3, "privacy.mechanism": {"name": "dp-sgd", "steps": 3}}
    changes["privacy.secure_aggregation"] = True
    limits = dict(make_plan(hospitals(tmp_path, **changes)).releases)["limits"].details
    folder = run(hospitals(tmp_path, **changes, **{f"privacy.{k}": v for k, v in limits.items()}))
    assert not any(event.get("key") in limits for event in folder.records("events"))
    worst = compute_unmasked_epsilon(open_budget(folder.client(0), None).ledger.events, 1e-5)
    assert worst > 3.1 and f"{worst:.3g}" in compare_ledgers(folder.root).totals[0].trust
