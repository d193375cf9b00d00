"""Tests for co-distilling a client's teacher from the server's consensus soft labels."""

from __future__ import annotations

import numpy as np
import pytest

from clients.classification.probe import probe
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.description import describe_entry
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import (
    parse_description,
    parse_metrics,
    parse_release,
    read_refusal,
)
from fedkd.methods.subclass.query import encode_membership

NUM_SAMPLES = 150


@pytest.fixture
def send_consensus(run_dir, send_request):
    """A function that sends consensus soft labels to a client configured for three rounds."""
    file = run_dir.client(0) / "client.json"
    values = read_json(file)
    write_json(file, values | {"rounds": {"count": 3}})
    num_classes = len(values["class_names"])
    assert read_refusal(send_request("train.teacher")) is None
    probs = np.full((NUM_SAMPLES, num_classes), 0.1 / (num_classes - 1))
    probs[:, 1] = 0.9

    def send(start=0, stop=NUM_SAMPLES, *, round_number=1, probs=probs, **fields):
        return send_request(
            "train.codistill",
            f"codistill/{start}/{round_number}",
            **{"first": 0, "last": NUM_SAMPLES, "start": start, "round_number": round_number}
            | fields,
            probs=encode_membership(probs[start:stop].astype(np.float16)),
        )

    return send


def predict(send_request, **fields):
    name = f"predict/{fields}"
    return parse_release(send_request("query.predict", name, **fields), name).arrays["probs"]


def test_teacher_is_codistilled_only_after_the_last_soft_label_chunk(
    send_consensus, send_request, run_dir
):
    initial = predict(send_request)
    assert parse_metrics(send_consensus(0, 100)) == {"num_samples": 0}
    assert (predict(send_request, round_number=1) == initial).all()
    assert parse_metrics(send_consensus(100)) == {"num_samples": NUM_SAMPLES}
    distilled = predict(send_request, round_number=1)
    assert distilled[:, 1].mean() > initial[:, 1].mean()
    assert (predict(send_request) == initial).all(), "the first round's teacher is still there"
    assert (predict(send_request, round_number=2) == distilled).all(), "round 2 had no consensus"
    assert (predict(send_request, round_number=10**12) == distilled).all()
    texts = read_rows(run_dir.public / "transfer.jsonl")["text"][:50]
    assert (probe(run_dir.client(0), texts) == distilled).all(), (
        "the audit attacks the last teacher"
    )


def test_resending_codistillation_targets_does_not_retrain_teacher(send_consensus, send_request):
    send_consensus()
    distilled = predict(send_request, round_number=1)
    assert parse_metrics(send_consensus(probs=np.full((NUM_SAMPLES, 7), 1 / 7))) == {
        "num_samples": NUM_SAMPLES
    }
    assert (predict(send_request, round_number=1) == distilled).all()


def test_overlapping_or_empty_soft_label_chunks_are_refused(send_consensus, run_dir):
    """Each chunk is a separate file, so overlapping chunks could fill the disk."""
    send_consensus(20, 60)
    for start, stop in ((20, 50), (0, 21), (59, 100), (30, 31), (20, 20), (100, 100)):
        assert "refused" in parse_description(send_consensus(start, stop))
    stored = run_dir.client(0) / "rounds/1/digest"
    assert [file.name for file in stored.iterdir()] == [f"{20:012d}.npy"]
    assert [parse_metrics(send_consensus(*rows)) for rows in ((20, 60), (60, 150), (0, 20))] == [
        {"num_samples": 0},
        {"num_samples": 0},
        {"num_samples": NUM_SAMPLES},
    ]


@pytest.mark.parametrize(
    ("fields", "key"),
    [
        ({"transfer_id": "f" * 64}, "transfer_id"),
        ({"round_number": 3}, "round"),
        ({"probs": np.full((NUM_SAMPLES, 7), np.nan)}, "probs"),
        ({"last": 100}, "start"),
        ({"last": 2000}, "row_range"),
    ],
)
def test_invalid_codistillation_soft_labels_are_refused_and_recorded_in_the_ledger(
    fields, key, send_consensus, send_request, run_dir
):
    initial = predict(send_request)
    assert parse_description(send_consensus(**fields))["refused_key"] == key
    entry = read_ledger(run_dir.client(0) / "ledger.jsonl")[-1]
    assert entry["kind"] == "codistill" and "refused" in entry["metric_names"]
    assert entry["description"] != describe_entry(entry | {"metric_names": ["num_samples"]})
    disguised = entry | {"metric_names": [*entry["metric_names"], "accuracy"]}
    assert entry["description"] != describe_entry(disguised)
    assert (predict(send_request, round_number=1) == initial).all()


def test_privacy_policy_can_forbid_codistillation(send_consensus, send_request, run_dir):
    write_policy(run_dir.client(0), PrivacyPolicy(allow=["defaults", "-codistillation"]))
    assert parse_description(send_consensus())["refused_key"] == "allow.codistillation"


def test_deployed_client_requires_opt_in_for_codistillation(deployed):
    run = "aaaaaaaaaaaa/0"
    file = deployed.directory(run) / "client.json"
    write_json(file, read_json(file) | {"rounds": {"count": 2}})
    probs = encode_membership(np.full((NUM_SAMPLES, 7), 1 / 7, np.float16))
    fields = {"first": 0, "last": NUM_SAMPLES, "start": 0, "round_number": 1, "probs": probs}
    reply = deployed.request(run, "train.codistill", "one", **fields)
    assert parse_description(reply)["refused_key"] == "allow.codistillation"
    deployed.set_policy(run, allow=["defaults", "codistillation"])
    assert parse_metrics(deployed.request(run, "train.codistill", "two", **fields)) == {
        "num_samples": NUM_SAMPLES
    }
    kinds = [(e["kind"], e["metric_names"]) for e in read_ledger(deployed.state / "ledger.jsonl")]
    assert kinds == [("codistill", ["refused", "refused_key"]), ("codistill", ["num_samples"])]
