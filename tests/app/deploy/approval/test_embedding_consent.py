"""Subclasses and embeddings leave a client only as far as its operator has agreed to."""

from pathlib import Path

import numpy as np
import pytest
from transformers import AutoModelForSequenceClassification

from fedkd.data.types.storage import fingerprint
from fedkd.federation.protocol.release import ARRAYS
from tests.app.deploy.coordinator import ask, send_labels
from tests.app.deploy.federation import allow
from tests.app.deploy.jobs import approve, run_job, submit
from tests.app.deploy.reviews import configure, deploy_reviews, reviews
from tests.errors import codes
from tests.tiny_bert import write_tiny_bert

STEPS = {"lelp": "subclasses_1", "embedding-distillation": "embeddings_1"}


def submit_method(root: Path, method: str):
    return submit(root, "student.hidden_size=8", f"method=[{{name='{method}'}}]")


def is_released(client: Path, job, step: str) -> bool:
    transfer = job.public[0].transfer
    labels = np.random.default_rng(0).dirichlet([1, 1], len(transfer))
    send_labels(client, job.runs[0], step, 0, labels)
    return ARRAYS in ask(client, job.runs[0], step, transfer_id=fingerprint(transfer))


def deploy_pretrained(root: Path, policy: str) -> Path:
    client = deploy_reviews(root, policy)
    write_tiny_bert(client / "model", [text for text, _ in reviews(40, "a")])
    labels = {"id2label": {0: "bad", 1: "good"}, "label2id": {"bad": 0, "good": 1}}
    model = AutoModelForSequenceClassification.from_pretrained(client / "model", **labels)
    model.save_pretrained(client / "model")
    configure(client, teacher={"model": "frozen", "name": "model"})
    return client


@pytest.mark.slow
@pytest.mark.parametrize("method", STEPS)
@pytest.mark.parametrize("policy", ["", "allow = ['predictions', 'embeddings']"])
def test_earlier_policies_release_nothing_more_of_a_pretrained_teacher(tmp_path, policy, method):
    client = deploy_pretrained(tmp_path / "d", policy)
    job = submit_method(tmp_path / "d", method)
    assert "no_embeddings" in codes(approve(client, job))
    assert not is_released(client, job, STEPS[method])


@pytest.mark.slow
def test_pretrained_teacher_teaches_with_lelp_once_its_policy_says_so(tmp_path):
    client = deploy_pretrained(tmp_path / "d", allow("pretrained_embeddings"))
    job = submit_method(tmp_path / "d", "lelp")
    assert "no_embeddings" not in codes(approve(client, job))
    run = run_job(tmp_path / "d", job)
    assert "subclasses" in {entry["kind"] for entry in run.records("ledger")}
    assert run.student("lelp").is_dir()
