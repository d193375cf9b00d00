"""Month two: a job starts from an earlier student, on grown data or a new cohort."""

import shutil

import numpy as np
import pandas as pd
import pytest
from huggingface_hub import ModelCard

import fedkd
from clients.client import load_client
from fedkd._utils.json_lines import read_rows
from fedkd.app.cli import deploy as commands
from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.app.deploy.job_creation import create_job
from fedkd.app.deploy.students import fetch
from fedkd.app.deploy.students.parent_comparison import compare_with_parent, fetch_parent
from fedkd.app.report.model_cards import write_model_cards
from fedkd.app.report.summary import summarize
from fedkd.app.scenario.load import read_scenario
from fedkd.errors import BudgetError, ScenarioError
from fedkd.federation.ancestors import read_ancestors
from fedkd.federation.deployment_settings import read_client_settings
from fedkd.federation.privacy.accountant import compute_epsilon
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.run_lookup import seed_guarantee
from fedkd.models.serialization import read_weights, write_weights
from fedkd.results.seed_result import read_result
from tests.app.deploy import hospitals
from tests.app.deploy.federation import set_policy
from tests.app.deploy.fetching import completed, download, serve
from tests.app.deploy.jobs import approve, details, run_job, server_run, submit
from tests.app.deploy.outages import CONSENT, TEACHING
from tests.app.deploy.reviews import configure
from tests.errors import raises
from tests.patients import patients
from tests.subprocess_site.seeded_secrets import seeded

pytestmark = pytest.mark.slow

SMALL = (
    "data.transfer.max_samples=200",
    "student={model='mlp', hidden_sizes=[]}",
    "algorithm.rounds=2",
)
PLAIN = *SMALL, "algorithm.bounded=false"
PRIVATE = *SMALL, "privacy.epsilon=1"


def retrain(root, parent, *overrides):
    scenario = read_scenario(root / "server/scenario.toml", overrides)
    return create_job(root / "server", scenario, completed(parent))


def split(client, job):
    """Return the keys of a client's training samples and of its held-out ones."""
    data = load_client(client / "state" / job.id / "0").local_data()
    return [set(data.inputs[rows].content_keys()) for rows in data.split]


def new_cohort(client, rows):
    """Replace a client's data, and return the outcome of a new budget with what was shown."""
    rows.to_csv(client / "train.csv", index=False)
    shown = []
    outcome = start_new_budget(client, "", shown.extend)
    return outcome.code, shown


@pytest.fixture(scope="module")
def month_one(tmp_path_factory):
    root = hospitals.deploy(tmp_path_factory.mktemp("retraining"), CONSENT)
    job = submit(root, *PLAIN)
    run_job(root, job)
    return root, job


@pytest.fixture
def first(month_one):
    return month_one[1]


@pytest.fixture
def root(month_one, tmp_path):
    return shutil.copytree(month_one[0], tmp_path / "copy", symlinks=True)


def test_rounds_start_from_the_parent_and_compare_on_samples_that_neither_trained_on(root, first):
    client, parent = root / "clients/a", server_run(root, first)
    old_train, old_held_out = split(client, first)
    grown = pd.concat([patients(200, 0), patients(50, 20)]).sample(frac=1, random_state=0)
    grown.to_csv(client / "train.csv", index=False)
    refresh_data(client)
    shutil.rmtree(client / "state" / first.id)
    student = parent.root / "student"  # Make it the opposite of what the statistics would give.
    write_weights(student, {name: -tensor for name, tensor in read_weights(student).items()})

    job = retrain(root, parent, *PLAIN)
    run = run_job(root, job)
    train, held_out = split(client, job)
    assert old_train < train and old_held_out < held_out
    rows = patients(500, 50)
    (start,) = run.at_round(0).students.iterdir()
    before, copied = (fedkd.load_student(path).predict(rows) for path in (student, start))
    assert np.mean(before == copied) > 0.9
    assert first.id in read_result(run).comparison

    (received,) = download(client, run)
    with serve(parent):
        assert fetch_parent(client, received) is None
    comparison = compare_with_parent(client, received).details
    assert (comparison["num_samples"], comparison["verdict"]) == (len(held_out) + 50, "better")
    assert (client / "student").resolve() == received


@pytest.fixture(scope="module")
def month_two(month_one, tmp_path_factory):
    root = shutil.copytree(month_one[0], tmp_path_factory.mktemp("second") / "copy", symlinks=True)
    parent = server_run(root, month_one[1])
    return root / "clients/a", parent, run_job(root, retrain(root, parent, *PLAIN))


def test_fetch_reads_private_data_only_after_its_last_request(month_two, monkeypatch):
    """The server withholds the parent's second seed, so that the client might ask again."""
    client, parent, run = month_two
    (student,) = download(client, run)
    second = shutil.copytree(student, student.with_name(f"{run.root.parent.name}-1"))
    monkeypatch.setattr(fetch, "fetch_students", lambda *_: [student, second])
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    order = []
    monkeypatch.setattr(
        "fedkd.app.deploy.students.parent_comparison._compare", lambda *_: order.append("private")
    )
    with serve(parent, edit=lambda _: order.append("request")):
        commands.fetch(client)
    assert order == ["request", "private"]
    assert (client / "model").is_dir()


@pytest.mark.parametrize("word", ["budget", "agreement"])
def test_card_without_dp_or_a_test_set_claims_no_budget_and_no_score(month_two, first, word):
    *_, run = month_two
    results = [read_result(run)]
    write_model_cards(results, summarize(results))
    card = (run.root / "student/README.md").read_text()
    assert first.id in card and word not in card.lower()


@pytest.mark.parametrize("setting", ["seeds=[1]", "labels.keep=['well', 'worse']"])
def test_job_that_does_not_fit_its_parent_is_refused(root, first, setting):
    with raises(ScenarioError, code="parent_mismatch", key=setting.partition("=")[0]):
        retrain(root, server_run(root, first), *PLAIN, setting)


def enroll_small_cohorts(root):
    for index, name in enumerate(hospitals.NAMES):
        client = root / "clients" / name
        set_policy(client, TEACHING)
        patients(50, 40 + index).to_csv(client / "test.csv", index=False)
        assert new_cohort(client, patients(20, 30 + index))[0] == "budget_started"


def test_small_private_job_does_not_learn_as_much_without_a_parent(root, first):
    enroll_small_cohorts(root)
    runs = server_run(root, first), run_job(root, submit(root, *PRIVATE))
    before, after = (fedkd.load_student(run.root).predict(patients(500, 50)) for run in runs)
    assert np.mean(before == after) < 0.85


def test_private_job_may_have_another_architecture_than_its_parent(root, first):
    enroll_small_cohorts(root)
    parent = server_run(root, first)
    run = run_job(root, retrain(root, parent, *PRIVATE, "student.hidden_sizes=[64]"))
    assert (2, 64) in [tensor.shape for tensor in read_weights(run.root / "student").values()]
    queries = run.public_inputs("transfer")
    before, after = (fedkd.load_student(each.root).predict(queries) for each in (parent, run))
    assert np.mean(before == after) > 0.9


def test_private_job_inherits_its_parents_knowledge_and_missing_guarantee(root, first):
    parent = server_run(root, first)
    client = root / "clients/d"
    enroll_small_cohorts(root)
    job = retrain(root, parent, *PRIVATE)
    rows = patients(500, 50)
    before = fedkd.load_student(parent.root).predict(rows)
    shutil.rmtree(parent.root)
    run = run_job(root, job)

    assert np.mean(fedkd.load_student(run.root).predict(rows) == before) > 0.85
    assert 0.9 < compute_epsilon(open_budget(client / "state", "").ledger.events, 1e-5) <= 1
    assert seed_guarantee(run).unit is None
    results = [read_result(run)]
    write_model_cards(results, summarize(results))
    card = ModelCard.load(run.root / "student/README.md")
    assert card.data["differential_privacy"] == {"unprotected_clients": list(hospitals.NAMES)}
    assert first.id in card.text.partition("## Privacy")[2]
    third = retrain(root, run, *PRIVATE)
    assert third.ancestors == (job.id, first.id)
    assert [a.num_samples for a in read_ancestors(server_run(root, third))] == [80, 800]


@pytest.mark.parametrize(
    ("num_old", "num_new", "is_new"),
    [(2, 200, True), (40, 200, False), (200, 50, False), (200, 5000, False)],
)
def test_only_a_few_equal_rows_pass_for_other_people(root, num_old, num_new, is_new):
    client = root / "clients/a"
    patients(50, 40).to_csv(client / "test.csv", index=False)
    code, shown = new_cohort(client, pd.concat([patients(200, 0)[:num_old], patients(num_new, 30)]))
    assert code == ("budget_started" if is_new else "budget_carried_over")
    places = [f"train.csv row {n + 1}" for n in range(num_old)]
    assert shown[0].details["places"][:num_old] == places
    budget = open_budget(client / "state", "")
    assert bool(budget.ledger.samples_released) != is_new
    approve(client, job := submit(root, *PLAIN))
    budget.bind_dataset(client / "state" / job.id / "0/private.jsonl")


def test_known_people_stay_out_of_a_new_budget(tmp_path):
    root = hospitals.deploy(tmp_path, TEACHING)
    client = root / "clients/a"
    data = read_client_settings(client).data.model_dump(exclude_defaults=True, exclude={"test"})
    configure(client, data=data | {"group_column": "id", "num_people": 200})
    old = patients(200, 0).assign(id=[f"p{n}" for n in range(200)])
    old.to_csv(client / "train.csv", index=False)
    run_job(root, submit(root, *PRIVATE))
    with raises(BudgetError):
        approve(client, submit(root, *PRIVATE))

    visits = patients(100, 30).assign(id=[f"p{n}" for n in range(160, 260)])
    code, shown = new_cohort(client, pd.concat([old, visits]))
    assert (code, details(shown, "known_people", "count")) == ("budget_started", {240})
    assert read_client_settings(client).data.num_people == 60
    approve(client, job := submit(root, *PRIVATE))
    used = read_rows(client / "state" / job.id / "0/private.jsonl")["group"]
    assert used == [f"p{n}" for n in range(200, 260)]

    (client / "state/noise.key").rename(client / "lost.key")
    with raises(BudgetError, key="noise.key"):
        approve(client, job)
    (client / "lost.key").rename(client / "state/noise.key")
    assert new_cohort(client, old.assign(id="x" + old["id"]))[0] == "budget_carried_over"


def test_private_jobs_differ_only_by_the_clients_secrets(root, tmp_path):
    """Every threshold on a deployed job's result relies on this."""
    enroll_small_cohorts(root)
    votes = []
    for index, seed in enumerate("aab"):
        copy = shutil.copytree(root, tmp_path / str(index), symlinks=True)
        with seeded(seed):
            run = run_job(copy, submit(copy, *PRIVATE))
        votes.append({e["sha256"] for e in run.records("ledger") if e["kind"] == "votes"})
    assert votes[0] == votes[1] != votes[2]
