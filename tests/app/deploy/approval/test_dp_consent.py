"""A deployed client sends nothing without DP unless its operator has consented."""

import pytest

from fedkd._utils.file_hashes import hash_directory
from fedkd.app.deploy.approval.decisions import check_client, receive_job, review_job
from fedkd.app.deploy.demo import demo_job, demo_policy, run_demo
from fedkd.app.run.run_files import prepare_run
from fedkd.app.scenario.bound import check_bound_choice
from fedkd.data.types.storage import fingerprint
from fedkd.errors import BudgetError, PolicyError
from fedkd.federation.agreement import write_agreement
from fedkd.federation.protocol.messages import read_refusal
from tests.app.deploy.coordinator import ask
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import approve, details, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews, write_csv
from tests.end_to_end.small import small, write_scenario
from tests.errors import assert_refused, codes, raises

AUTOMATIC = "approval.automatic = true\n"


@pytest.mark.parametrize(
    ("policy", "overrides"),
    [
        ("", ()),
        ("mechanism.name = 'hard-labels'", ()),
        ("allow = ['defaults', 'exact_statistics']", ("privacy.statistics=[{name='class_sums'}]",)),
        ("", ("privacy={epsilon=1000, mechanism.name='dp-sgd'}",)),
    ],
    ids=["predictions", "heuristic", "statistics", "coordinators-epsilon"],
)
@pytest.mark.usefixtures("hard_labels")
def test_job_without_dp_is_refused_before_any_data_is_read(tmp_path, policy, overrides):
    client = deploy_reviews(root := tmp_path / "d")
    (client / "policy.toml").write_text(AUTOMATIC + policy)
    (client / "private.csv").write_text("not a table")
    job = submit(root, *overrides)
    assert not receive_job(client, job.to_bytes())
    assert "allow_without_dp" in details(review_job(client, job.id), "refused", "key")
    with raises(PolicyError, key="allow_without_dp"):
        approve(client, job)
    write_csv(client / "private.csv", reviews(40, "a"))
    assert "no_dp_consent" in codes(check_client(client))
    assert not (client / "state" / job.id / "0").exists()


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["epsilon = 3", "allow_without_dp = true"])
def test_budget_or_consent_admits_the_job(tmp_path, policy):
    client = deploy_reviews(root := tmp_path / "d")
    (client / "policy.toml").write_text(AUTOMATIC + policy)
    assert receive_job(client, submit(root).to_bytes())
    assert "no_dp_consent" not in codes(check_client(client))


def test_gate_refuses_a_job_that_was_approved_without_consent(tmp_path):
    """The gate does not rely on the checks of the approval."""
    client = deploy_reviews(root := tmp_path / "d")
    approve(client, job := submit(root))
    (client / "policy.toml").write_text("")
    write_agreement(client / "state", "", [f"{job.id}/0"])
    public_id = fingerprint(job.public[0].transfer)
    before = hash_directory(client / "state", "teachers")
    for message_type in ("query.describe", "train", "predict_transfer"):
        reply = ask(client, job.runs[0], message_type, transfer_id=public_id)
        assert read_refusal(reply).key == "allow_without_dp"
    assert hash_directory(client / "state", "teachers") == before
    assert not (client / "state/refusals.jsonl").exists(), "the client is not paused"
    set_policy(client)
    approve(client, job)
    assert not read_refusal(ask(client, job.runs[0], "predict_transfer", transfer_id=public_id))


@pytest.mark.slow
@pytest.mark.parametrize(
    "privacy",
    [
        "{epsilon=1e6}",
        "{epsilon=1e6, secure_aggregation=true, spare_clients=0}",
        "{mechanism={name='gaussian', noise_multiplier=1e-6}}",
        "{epsilon=50, mechanism={name='dp-sgd', steps=2}}",
    ],
    ids=["unsuppressed-sums", "subtractable-sums", "no-epsilon", "rare-words"],
)
def test_negligible_noise_cannot_replace_the_safeguards_of_exact_releases(tmp_path, privacy):
    client = deploy_reviews(root := tmp_path / "d", AUTOMATIC, "abc")
    job = submit(root, f"privacy={privacy}")
    assert not receive_job(client, job.to_bytes())
    with raises(BudgetError, key="epsilon", code="weak_dp"):
        approve(client, job)


def test_coordinators_epsilon_is_limited_over_jobs_that_were_approved_together(tmp_path):
    client = deploy_reviews(root := tmp_path / "d")
    configure(client, teacher={"model": "bow", "num_features": 64})
    # One training costs an epsilon of 7.2, and two cost 11.0.
    weak = "privacy.mechanism={name='dp-sgd', steps=1, noise_multiplier=0.65}"
    jobs = [submit(root, weak, f"seeds=[{seed}]") for seed in (0, 1)]
    for job in jobs:
        approve(client, job)
    assert not read_refusal(ask(client, jobs[0].runs[0], "train"))
    assert_refused(ask(client, jobs[1].runs[1], "train"), BudgetError, code="weak_dp")


def policy_for(scenario):
    return demo_policy(scenario, 0, "a", prepare_run(scenario, 0))


@pytest.mark.slow
def test_demo_consents_only_to_what_its_job_needs(tmp_path):
    private = small(tmp_path / "private", public=True, privacy={"epsilon": 3})
    assert policy_for(private) == {"epsilon": 3, "delta": 1e-5}
    client_level = small(
        tmp_path / "client_level", public=True, privacy={"epsilon": 3, "unit": "client"}
    )
    assert policy_for(client_level)["unit"] == "client"
    exposed = small(tmp_path / "exposed", public=True, algorithm={"rounds": 2})
    assert policy_for(exposed) == {
        "allow_without_dp": True,
        "allow": ["defaults", "codistillation"],
    }
    with raises(PolicyError, key="privacy.epsilon"):
        run_demo(tmp_path / "demo", write_scenario(tmp_path / "a.toml", exposed), print)
    assert not (tmp_path / "demo").exists()


@pytest.mark.parametrize(
    ("tables", "bounded"),
    [
        ([{"rounds": 2}], False),
        ([{"name": "fd"}, {"name": "anchored"}], False),
        ([{"name": "anchored", "bounded": True}, {"name": "anchored", "display_name": "b"}], True),
    ],
)
def test_demo_states_the_bound_of_the_algorithm_that_it_deploys(tmp_path, tables, bounded):
    job = demo_job(small(tmp_path, algorithm=tables), print)
    check_bound_choice(job)
    assert job.experiments == (job,)
    assert job.plan.algorithm.bounded is bounded
