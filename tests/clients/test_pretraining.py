"""Tests for pretraining a client's teacher on labeled data from the server."""

from __future__ import annotations

import json
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from clients.client import load_client
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.errors import PolicyError, ReleaseError
from fedkd.models.serialization import WEIGHTS_FILE
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import parse_metrics, read_refusal
from fedkd.scenario.privacy import PrivacyPolicy
from tests.clients.conftest import SendRequest
from tests.clients.test_teacher_changes import remove_teacher
from tests.errors import assert_refused

DP_SGD = {"name": "dp-sgd", "noise_multiplier": 4.0, "steps": 2}


@pytest.fixture
def samples(run_dir) -> dict[str, list[Any]]:
    """Enable pretraining on the first client and return 60 labeled samples to send to it."""
    file = run_dir.client(0) / "client.json"
    write_json(file, read_json(file) | {"pretrain_teacher": True})
    columns = read_rows(run_dir.client(1) / "private.jsonl")
    return {name: values[:60] for name, values in columns.items()}


def send_labeled(
    send_request: SendRequest,
    labeled: dict[str, list[Any]],
    start: int = 0,
    stop: int = 60,
    **changes: Any,
):
    fields = {
        "texts": json.dumps(labeled["text"][start:stop]),
        "labels": json.dumps(labeled["label"][start:stop]),
        "num_samples": len(labeled["text"]),
        "start": start,
    }
    return send_request("query.labeled", f"labeled/{start}", **fields | changes)


def train_and_hash(send_request: SendRequest, run_dir, samples: dict[str, list[Any]] | None) -> str:
    """Retrain the teacher with optional pretraining samples and return its hash."""
    for name in ("labeled.jsonl", "teacher.json"):
        (run_dir.client(0) / name).unlink(missing_ok=True)
    if samples is not None:
        assert parse_metrics(send_labeled(send_request, samples, 0, 999)) == {
            "num_samples": len(samples["text"])
        }
    assert read_refusal(send_request("train.teacher")) is None
    return load_client(run_dir.client(0)).teacher_hash


def test_teacher_pretrains_only_once_all_data_chunks_arrive(samples, send_request, run_dir):
    baseline = train_and_hash(send_request, run_dir, None)
    (run_dir.client(0) / "teacher.json").unlink()
    assert parse_metrics(send_labeled(send_request, samples, 0, 40)) == {"num_samples": 40}
    assert read_refusal(send_request("train.teacher")) is None
    assert load_client(run_dir.client(0)).teacher_hash == baseline
    assert parse_metrics(send_labeled(send_request, samples, 0, 40)) == {"num_samples": 40}, (
        "retries are allowed"
    )
    assert parse_metrics(send_labeled(send_request, samples, 40)) == {"num_samples": 60}
    (run_dir.client(0) / "teacher.json").unlink()
    assert read_refusal(send_request("train.teacher")) is None
    pretrained = load_client(run_dir.client(0)).teacher_hash
    assert pretrained != baseline and pretrained == train_and_hash(send_request, run_dir, samples)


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


def test_dp_sgd_takes_ten_times_smaller_steps_after_pretraining(samples, send_request, run_dir):
    """The noise of full-size steps would erase the pretrained weights."""
    write_policy(run_dir.client(0), PrivacyPolicy(mechanism=DP_SGD))
    client_dir, update_stds = run_dir.client(0), []
    for labeled in (None, samples):
        train_and_hash(send_request, run_dir, labeled)
        after = load_file(client_dir / "teacher" / WEIGHTS_FILE)["weight"]
        initial_file = client_dir / "pretrained" / WEIGHTS_FILE
        before = load_file(initial_file)["weight"] if labeled else np.zeros_like(after)
        update_stds.append((after - before).std())
    assert update_stds[1] == pytest.approx(0.1 * update_stds[0], rel=0.1)


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"labels": json.dumps([7] * 60)}, "labels"),
        ({"labels": json.dumps([True] * 60)}, "labels"),
        ({"labels": "[1]"}, "texts"),
        ({"texts": json.dumps([["a"]] * 60)}, "texts"),
        ({"texts": "[" * 100_000}, "texts"),
        ({"start": 1}, "start"),
        ({"num_samples": 59}, "start"),
    ],
)
def test_malformed_pretraining_chunk_is_refused(changes, key, samples, send_request, run_dir):
    assert_refused(send_labeled(send_request, samples, **changes), ReleaseError, key=key)
    assert not list(run_dir.client(0).glob("labeled*"))


def test_pretraining_requires_permission_from_scenario_and_policy(
    samples, send_request, run_dir, deployed
):
    write_policy(run_dir.client(0), PrivacyPolicy(allow_pretraining=False))
    assert_refused(send_labeled(send_request, samples), PolicyError, key="allow_pretraining")
    run = "aaaaaaaaaaaa/0"
    remove_teacher(deployed.directory(run))

    def send_deployed(*args: Any, **fields: Any):
        return deployed.request(run, *args, **fields)

    assert_refused(send_labeled(send_deployed, samples), ReleaseError, key="request")
    file = deployed.directory(run) / "client.json"
    write_json(file, read_json(file) | {"pretrain_teacher": True})
    assert_refused(send_labeled(send_deployed, samples), PolicyError, key="allow_pretraining")
    deployed.set_policy(run, allow_pretraining=True)
    assert parse_metrics(send_labeled(send_deployed, samples)) == {"num_samples": 60}
