"""Deployed clients select their queries from the approved pool, and fine-tune a sent student."""

from __future__ import annotations

import pytest

from clients.client import load_client
from fedkd._utils.files import write_json
from fedkd.app.deploy.approval.job_checks import parse_job
from fedkd.app.deploy.approval.plan import JobPlan
from fedkd.app.report.results import read_result
from fedkd.data.types.text import Texts
from fedkd.errors import DeployError, PolicyError, ScenarioError
from fedkd.models.safe_load import weights_hash
from tests.deploy.federation import set_policy
from tests.deploy.jobs import run_job, submit
from tests.deploy.reviews import configure, deploy_reviews, reviews, write_csv
from tests.errors import raises
from tests.tiny_bert import write_tiny_bert

POLICY = "allow = ['defaults', 'exact_statistics', 'anchored_rounds', 'validation']\n"
RELATED = [text for text, _ in reviews(100, "public")]
UNRELATED = [f"interest rates rose by {index} points" for index in range(100)]
SCENARIO = """
name = "reviews"
data.transfer = { pool = "public.csv", max_samples = 60 }
labels.keep = ["bad", "good"]
clients = { count = 1, evaluate_student = false }
method = [{ name = "cross-entropy" }]
"""


@pytest.fixture
def client(tmp_path):
    root = tmp_path / "deployment"
    client = deploy_reviews(root, POLICY)
    (root / "server/scenario.toml").write_text(SCENARIO)
    (root / "server/public.csv").write_text("\n".join(["text", *UNRELATED, *RELATED]))
    return client


def test_client_derives_the_servers_selection(client):
    root = client.parents[1]
    job = submit(root, "rounds.count=1")
    assert sorted(job.public[0].transfer) == sorted({*RELATED, *UNRELATED})

    selected = run_job(root, job).public_inputs("transfer")
    (config,) = client.glob("state/**/0/client.json")
    assert load_client(config.parent).public_inputs("transfer") == selected
    assert len(set(selected) & set(RELATED)) == 60


def test_policy_that_wants_synthetic_queries_refuses_a_pool(client):
    set_policy(client, f"{POLICY}approval.queries = 'synthetic'\n")
    with raises(PolicyError, key="approval.queries"):
        JobPlan(client, submit(client.parents[1]))


def test_job_without_its_pool_is_malformed(client):
    job = submit(client.parents[1])
    emptied = {0: job.public[0].model_copy(update={"transfer": Texts()})}
    with raises(DeployError, code="malformed_job"):
        parse_job(job.model_copy(update={"public": emptied}), client)


@pytest.mark.parametrize("setting", ["privacy.epsilon=1", "data.input_type='pair'"])
def test_pool_needs_exact_word_counts_of_texts(client, setting):
    with raises(ScenarioError, key="data.transfer.pool"):
        submit(client.parents[1], setting)


@pytest.mark.slow
def test_client_teaches_from_the_fine_tuned_student_that_it_receives(client, tmp_path):
    root = client.parents[1]
    name = write_tiny_bert(tmp_path / "encoder", RELATED)
    pooling = {"embedding_dimension": 32, "pooling_mode": "mean"}
    write_json(tmp_path / "encoder/1_Pooling/config.json", pooling)
    write_csv(client / "private.csv", reviews(240, "a"))
    model = {"model": "transformer", "name": name, "max_steps": 5}
    configure(client, teacher=model, data={"path": "private.csv"})
    student = f"student={{ model = 'transformer', name = '{name}', max_steps = 5 }}"
    job = submit(root, student, "rounds.count=2")
    assert JobPlan(client, job).models

    run = run_job(root, job)
    assert read_result(run).rounds[1]["held_out_loss"] is not None
    (received,) = client.glob("state/**/inputs/2/student/student")
    assert weights_hash(received) == weights_hash(run.at_round(1).student("cross-entropy"))
