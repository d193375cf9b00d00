"""An update with a new class spends the same budget, and its simulation states the same epsilon."""

import re

import pandas as pd
import pytest
from huggingface_hub import ModelCard

import fedkd
from fedkd.app.deploy.approval.decisions import receive_job, review_job
from fedkd.app.deploy.job_creation import create_job
from fedkd.app.deploy.scheduler import prepare_job
from fedkd.app.deploy.spending import read_spending
from fedkd.app.report.epsilon import PrivacyCosts
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import BudgetError
from fedkd.federation.protocol.job import Job
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.results.seed_result import load_results
from tests.app.deploy import hospitals
from tests.app.deploy.fetching import completed
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import reviews
from tests.errors import codes, raises
from tests.patients import PATIENT_SCHEMA, patients

pytestmark = pytest.mark.slow
SMALL = {"data.transfer.max_samples": 100, "algorithm.rounds": 2, "student.epochs": 2}
SITES = {name: patients(100, seed) for seed, name in enumerate("ab")}
BOTH = 3.3653  # the Gaussian mechanisms for ε = 3 and 1.3, composed by dp-accounting


def test_sites_pay_for_both_jobs_from_one_budget(tmp_path):
    policy = "epsilon = 5\nallow = ['defaults', 'votes', 'student_evaluation']"
    root = hospitals.deploy(tmp_path, policy, size=100)
    settings = [
        *(f"{key}={value}" for key, value in SMALL.items()),
        "privacy.secure_aggregation=true",
    ]
    parent = run_job(root, submit(root, *settings, "privacy.epsilon=3"))

    def update(epsilon):
        changes = "labels.keep=['ill', 'unsure', 'well']", f"privacy.epsilon={epsilon}"
        scenario = read_scenario(root / "server/scenario.toml", [*settings, *changes])
        return create_job(root / "server", scenario, completed(parent))

    with raises(BudgetError, key="max_unmasked_epsilon") as caught:
        approve(root / "clients/a", update(3))
    largest = re.search(r"privacy.epsilon = ([\d.]+)", caught.value.hint)[1]
    assert largest == "1.27"
    run = run_job(root, update(largest))
    (spent,) = read_spending(root / "clients/a")
    assert spent.unmasked_epsilon == pytest.approx(5, abs=0.01)
    assert 3.3 < seed_guarantee(run).epsilon == pytest.approx(spent.epsilon)


def stated_epsilons(result):
    """Return the epsilon of a result's guarantee, of its table and of its student's card."""
    (seed,) = load_results(result.folder)
    card = ModelCard.load(seed.folder.main_student / "README.md").data["differential_privacy"]
    in_table = PrivacyCosts([seed]).epsilon(seed.row_names[0])
    return [seed_guarantee(seed.folder).epsilon, in_table, card.get("epsilon")]


@pytest.mark.parametrize("is_saved", [False, True])
@pytest.mark.parametrize(
    ("epsilon", "expected"), [(3, [BOTH] * 3), (None, [None, float("inf"), None])]
)
def test_simulated_child_states_its_parents_spending_too(
    tmp_path, monkeypatch, is_saved, epsilon, expected
):
    monkeypatch.chdir(tmp_path)
    options = {"schema": PATIENT_SCHEMA, "overrides": SMALL | {"run.baselines": False}}
    parent = fedkd.fit(SITES, "outcome", epsilon=epsilon, **options)
    if is_saved:
        parent.student.save("saved")
    child = fedkd.fit(
        SITES, "outcome", epsilon=1.3, parent="saved" if is_saved else parent, **options
    )
    assert stated_epsilons(child) == pytest.approx(expected, abs=0.005)


def test_childs_card_lists_the_private_words_of_its_parent(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sites = [pd.DataFrame(reviews(60, seed), columns=["text", "label"]) for seed in range(2)]
    public = [text for text, _ in reviews(60, "public")]
    overrides = SMALL | {"run.baselines": False}
    parent = fedkd.fit(sites, "label", overrides=overrides)
    for earlier, expected in ((None, None), (parent, ["words"])):
        child = fedkd.fit(sites, "label", public=public, parent=earlier, overrides=overrides)
        card = ModelCard.load(load_results(child.folder)[0].folder.main_student / "README.md")
        assert card.data.get("private_values") == expected


def test_submitted_update_keeps_its_parents_privacy_and_schema(tmp_path):
    policy = "epsilon = 5\nallow = ['defaults', 'votes', 'student_evaluation']"
    root = hospitals.deploy(tmp_path, policy, size=100, names=("a", "b"))
    settings = [f"{key}={value}" for key, value in SMALL.items()]
    parent = completed(run_job(root, submit(root, *settings, "privacy.epsilon=2")))
    text = 'name = "next"\nclients.count = 2\nlabels.keep = ["ill", "well"]\n'
    status = prepare_job(root / "server", f"{text}data.transfer.max_samples = 100", parent)
    job = Job.from_bytes((root / "server" / status.runs[0]).with_name("job.json").read_bytes())
    assert job.scenario["privacy"] == {"epsilon": 2} and str(root) not in str(job.scenario)
    assert "later_generator" in codes(review_after_receipt(root / "clients/a", job))
    assert 2.8 < seed_guarantee(run_job(root, job)).epsilon < 3.1


def review_after_receipt(client, job):
    receive_job(client, job.to_bytes())
    return review_job(client, job.id)
