"""Tests for pretraining a client's teacher on labeled data from the server."""

import json
from typing import Any

import pytest
from safetensors.numpy import load_file

from clients.client import load_client
from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import read_rows, write_rows
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import read_refusal
from fedkd.models.serialization import WEIGHTS_FILE
from tests.clients.conftest import SendRequest

DP_SGD = {"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 2}


@pytest.fixture
def samples(run_dir) -> dict[str, list[Any]]:
    """Return 60 labeled samples to pretrain the first client on."""
    columns = read_rows(run_dir.client(1) / "private.jsonl")
    return {name: values[:60] for name, values in columns.items()}


def train_and_hash(send_request: SendRequest, run_dir, samples: dict[str, list[Any]] | None) -> str:
    """Retrain the teacher with optional pretraining samples and return its hash."""
    (run_dir.client(0) / "teacher.json").unlink(missing_ok=True)
    file = run_dir.client(0) / "client.json"
    write_json(file, read_json(file) | {"pretrain_teacher": samples is not None})
    write_rows(run_dir.public / "labeled.jsonl", samples or {})
    assert read_refusal(send_request("train")) is None
    return load_client(run_dir.client(0)).teacher_hash


def test_pretraining_excludes_local_test_samples(samples, send_request, run_dir):
    tested = read_rows(run_dir.client(0) / "test.jsonl")["text"][:9]
    planted = {
        "text": [t.upper() for t in tested] + samples["text"],
        "label": [0] * 9 + samples["label"],
    }
    assert train_and_hash(send_request, run_dir, planted) == train_and_hash(
        send_request, run_dir, samples
    )


def test_pretraining_under_dp_is_independent_of_local_test_set(samples, send_request, run_dir):
    """DP does not cover the test set, so filtering by it would leak test set membership."""
    write_policy(run_dir.client(0), PrivacyPolicy(mechanism=DP_SGD))
    one = train_and_hash(send_request, run_dir, samples)
    (run_dir.client(0) / "test.jsonl").write_text(
        json.dumps({"text": samples["text"][0], "label": 0}) + "\n"
    )
    assert train_and_hash(send_request, run_dir, samples) == one
    assert (run_dir.client(0) / "pretrained").is_dir()


def test_dp_sgd_starts_from_the_pretrained_weights(samples, send_request, run_dir):
    client_dir = run_dir.client(0)
    write_policy(client_dir, PrivacyPolicy(mechanism=dict(DP_SGD, learning_rate=1e-4)))
    train_and_hash(send_request, run_dir, samples)
    before = load_file(client_dir / "pretrained" / WEIGHTS_FILE)["weight"]
    after = load_file(client_dir / "teacher" / WEIGHTS_FILE)["weight"]
    assert 0 < (after - before).std() < 0.1 * before.std()


def test_policy_can_decline_pretraining(samples, send_request, run_dir):
    baseline = train_and_hash(send_request, run_dir, None)
    assert train_and_hash(send_request, run_dir, samples) != baseline
    write_policy(run_dir.client(0), PrivacyPolicy(allow=["defaults", "-pretraining"]))
    assert train_and_hash(send_request, run_dir, samples) == baseline
