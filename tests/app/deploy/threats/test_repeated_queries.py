"""A server cannot get more releases by repeating a query in another budget, seed or split."""

import numpy as np
import pytest

from fedkd._utils.files import read_json
from fedkd.app.deploy.approval.new_budget import start_new_budget
from fedkd.data.types.storage import fingerprint
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import read_refusal
from fedkd.federation.protocol.release import ARRAYS
from tests.app.deploy.coordinator import ask, send_labels
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews, write_csv

ONE_SHOT = "algorithm.name=one-shot"
EVALUATE = ("teacher.num_features=64", "student.num_features=64", "clients.evaluate_student=true")


def count_evaluations(client):
    return sum(e["kind"] == "evaluation" for e in read_ledger(client / "state/ledger.jsonl"))


@pytest.mark.slow
def test_new_budget_remembers_spending_on_the_test_set(tmp_path):
    root = tmp_path / "d"
    client = deploy_reviews(root, "epsilon = 3\nallow = ['defaults', 'student_evaluation']")
    configure(client, teacher={"num_features": 64})
    noisy = ("privacy.epsilon=3", "privacy.statistics=[{name='evaluation'}]")
    run_job(root, submit(root, *EVALUATE, *noisy))
    assert count_evaluations(client) == 1
    write_csv(client / "private.csv", [(f"{t} new", label) for t, label in reviews(40, "new")])
    assert start_new_budget(client, "new training data", print).code == "budget_carried_over"
    write_csv(client / "test.csv", [(f"{t} newer", label) for t, label in reviews(20, "new")])
    assert start_new_budget(client, "new test data too", print).code == "budget_started"


@pytest.mark.slow
@pytest.mark.parametrize("names", ["a", "abc"], ids=["plain", "masked"])
def test_exact_evaluation_is_of_one_student_per_job(tmp_path, names):
    root = tmp_path / "d"
    client = deploy_reviews(root, "allow = ['defaults', 'student_evaluation']", names)
    for name in names:
        configure(root / "clients" / name, teacher={"num_features": 64, "epochs": 2})
    secure = ["privacy.secure_aggregation=true"] if len(names) > 1 else []
    job = submit(root, *EVALUATE, *secure, "seeds=[0, 1]")
    runs = [run_job(root, job, seed) for seed in (0, 1)]
    first, second = (read_json(run.result)["client_evaluation"] for run in runs)
    assert first["scores"] and not second["scores"]
    assert second["withheld"] == list(names)
    assert (client / "state" / job.id / "1/student").is_dir()


def test_each_lelp_split_is_served_for_one_version_of_the_consensus(tmp_path):
    root = tmp_path / "d"
    client = deploy_reviews(root)
    configure(client, teacher={"num_features": 64, "hidden_size": 32, "epochs": 2})
    methods = "method=[{name='lelp', splitter='pca'}, {name='lelp'}]"
    job = submit(root, "teacher.hidden_size=32", "student.hidden_size=8", methods, ONE_SHOT)
    line = " ".join(n for n in approve(client, job) if n.startswith("  subclasses"))
    assert "pca" in line and "k-means" in line
    run = job.runs[0]
    transfer = job.public[0].transfer

    def serve(name, version):
        labels = np.random.default_rng(version).dirichlet([1, 1], len(transfer))
        refusal = read_refusal(send_labels(client, run, name, 0, labels))
        # The job fixes the split, whatever the request says.
        reply = ask(client, run, name, transfer_id=fingerprint(transfer), subclasses=2 + version)
        return refusal and refusal.key, reply[ARRAYS]["subclasses"].data

    keys, replies = zip(*(serve("subclasses_1", version) for version in (0, 1, 0)), strict=True)
    assert keys == (None, "subclasses_1", None) and len(set(replies)) == 1
    key, other = serve("subclasses_2", 1)
    assert key is None and other not in replies
