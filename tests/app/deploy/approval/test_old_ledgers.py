"""Budgets that earlier versions spent keep counting, also under mechanisms that no longer exist.

Each directory in ``ledgers_0_2/`` is the state of a client after one job with that mechanism.
``ledgers_0_5/`` has two topic jobs, which sent the same noisy word counts at an epsilon of 40.
"""

import shutil
from pathlib import Path

import pytest

from fedkd.app.deploy.approval.decisions import receive_job
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.app.report.terminal.ledger import print_ledger
from fedkd.errors import BudgetError
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.guarantee import compose_guarantee
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews, write_csv
from tests.errors import raises

JOB = "teacher.num_features=64", "privacy.mechanism.name='gaussian'"
UNIT_POLICY = {"record": "", "client": "unit = 'client'\n"}  # A job cannot choose this.


def upgraded_client(root: Path, mechanism: str, policy: str) -> Path:
    client = deploy_reviews(root, policy)
    configure(client, teacher={"num_features": 64})
    old_state = Path(__file__).with_name("ledgers_0_2") / mechanism
    shutil.copytree(old_state, client / "state", dirs_exist_ok=True)
    return client


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mechanism", "level"), [("prototypes", "record"), ("client-prototypes", "client")]
)
def test_new_job_only_gets_what_old_class_sums_left(tmp_path, mechanism, level):
    job = (*JOB, f"privacy.unit='{level}'")
    unit = UNIT_POLICY[level]
    client = upgraded_client(root := tmp_path / "d", mechanism, f"{unit}epsilon = 3")
    with raises(BudgetError, key="epsilon"):
        approve(client, submit(root, *job))
    (client / "policy.toml").write_text(f"{unit}epsilon = 4\napproval.max_job_epsilon = 4")
    run_job(root, submit(root, *job))
    old, new = (entry for entry in read_ledger(client / "state/ledger.jsonl") if entry["event"])
    assert (old["mechanism"], new["mechanism"]) == (mechanism, "gaussian")
    assert old["unit"] == new["unit"] == level
    assert new["event"]["noise"] > old["event"]["noise"]  # A fresh epsilon of 4 would need less.
    assert new["epsilon_spent"] == pytest.approx(4, abs=0.01)


@pytest.mark.parametrize(
    ("earlier", "later"), [("client-prototypes", "record"), ("prototypes", "client")]
)
def test_client_level_releases_share_no_budget_with_others(tmp_path, earlier, later):
    client = upgraded_client(root := tmp_path / "d", earlier, f"{UNIT_POLICY[later]}epsilon = 30")
    with raises(BudgetError, key="unit"):
        approve(client, submit(root, *JOB, f"privacy.unit='{later}'"))


def test_old_unprotected_release_still_voids_the_guarantee(tmp_path):
    client = upgraded_client(root := tmp_path / "d", "temperature", "epsilon = 3")
    assert compose_guarantee(read_ledger(client / "state/ledger.jsonl")).unit is None
    with raises(BudgetError, code="unprotected_releases"):
        approve(client, submit(root, "privacy.mechanism.name='dp-sgd'"))


def test_old_noisy_vocabulary_still_counts(tmp_path, capsys):
    old_state = Path(__file__).with_name("ledgers_0_5") / "laplace-threshold"
    state = shutil.copytree(old_state, tmp_path / "state")
    assert compute_epsilon(open_budget(state, "").ledger.events, 1e-5) == pytest.approx(40)
    comparison = compare_ledgers(state)
    (total,) = comparison.totals
    assert (total.guarantee.unit, total.partial_guarantee.epsilon) == (None, 40)
    print_ledger(comparison)
    assert "1e-06" in capsys.readouterr().out


def test_new_budget_reads_the_data_of_a_job_with_removed_settings(tmp_path):
    client = upgraded_client(root := tmp_path / "d", "temperature", "epsilon = 3")
    job = submit(root)
    removed = {
        "method": [{"name": "knot", "weights": "entropy", "debias": True}, {"name": "knot"}],
        "aggregation": {"robust": "expguard"},
        "privacy": {"mechanism": {"name": "argmax"}},
    }
    old_job = job.model_copy(update={"scenario": job.scenario | removed})
    assert not receive_job(client, old_job.to_bytes())
    assert start_new_budget(client, "new records", print)


@pytest.mark.parametrize("stored_job", ["{}", "not JSON", None])
def test_new_budget_recognizes_samples_whatever_became_of_the_job(tmp_path, stored_job):
    client = deploy_reviews(root := tmp_path / "d", "epsilon = 3")
    configure(client, teacher={"num_features": 64})
    approve(client, job := submit(root, *JOB))
    directory = client / "state" / job.id
    open_budget(client / "state", "").bind_dataset(directory / "0/private.jsonl")
    if stored_job is None:
        shutil.rmtree(directory)
    else:
        (directory / "job.json").write_text(stored_job)
    assert start_new_budget(client, "the same records", print).code == "budget_carried_over"
    write_csv(client / "private.csv", reviews(50, "unseen"))
    assert start_new_budget(client, "other records", print).code == "budget_started"
