"""Deployed clients predict the public texts of a job, and fine-tune a sent student."""

import pytest
import torch

from fedkd._utils.files import write_json
from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.errors import PolicyError
from fedkd.models.serialization import read_weights
from fedkd.results.seed_result import read_result
from tests.app.deploy.federation import set_policy
from tests.app.deploy.jobs import run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews, write_csv
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

POLICY = "allow = ['defaults', 'exact_statistics', 'anchored_rounds', 'validation']\n"
TEXTS = [text for text, _ in reviews(100, "public")]
SCENARIO = """
name = "reviews"
data.source = "public.csv"
data.labeled = false
data.transfer = { max_samples = 60, num_augmented = 0 }
labels.keep = ["bad", "good"]
clients = { count = 1, evaluate_student = false }
method = [{ name = "cross-entropy" }]
"""


@pytest.fixture
def client(tmp_path):
    root = tmp_path / "deployment"
    client = deploy_reviews(root, POLICY)
    (root / "server/scenario.toml").write_text(SCENARIO)
    (root / "server/public.csv").write_text("\n".join(["text", *TEXTS]))
    return client


def test_policy_that_wants_synthetic_queries_refuses_public_texts(client):
    set_policy(client, f"{POLICY}approval.queries = 'synthetic'\n")
    with raises(PolicyError, key="approval.queries"):
        JobPlan(client, submit(client.parents[1]))


@pytest.mark.slow
def test_client_teaches_from_the_fine_tuned_student_that_it_receives(client, tmp_path, monkeypatch):
    # Keep the last student as it is, so that neither side deletes it.
    monkeypatch.setattr("fedkd.calibration.selection.Selector.takes_every_round", True)
    monkeypatch.setattr("fedkd.calibration.selection.Selector.needs_first", lambda *_: False)
    root = client.parents[1]
    name = write_tiny_bert(tmp_path / "encoder", TEXTS)
    pooling = {"embedding_dimension": 32, "pooling_mode": "mean"}
    write_json(tmp_path / "encoder/1_Pooling/config.json", pooling)
    write_csv(client / "private.csv", reviews(240, "a"))
    model = {"model": "transformer", "name": name, "max_steps": 5}
    configure(client, teacher=model, data={"path": "private.csv"})
    student = f"student={{ model = 'transformer', name = '{name}', max_steps = 5 }}"
    job = submit(root, student, "algorithm.name='anchored'", "algorithm.rounds=2")
    assert JobPlan(client, job).models

    run = run_job(root, job)
    assert read_result(run).rounds[1]["held_out_loss"] is not None
    (received,) = client.glob("state/**/inputs/2/student/student")
    sent = read_weights(run.at_round(1).student("cross-entropy"))
    torch.testing.assert_close(read_weights(received), sent, rtol=0, atol=0)
