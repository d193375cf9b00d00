"""Tests for co-distilling a client's teacher from the server's consensus soft labels."""

import numpy as np
import pytest

from clients.teachers.audit_probe import probe
from fedkd._utils.json_lines import read_rows
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.privacy.policy import write_policy
from fedkd.federation.protocol.messages import (
    parse_metrics,
    parse_release,
    read_refusal,
)
from tests.clients.simulated import set_algorithm
from tests.errors import assert_refused
from tests.federation.step_requests import SEND, label_chunks

NUM_SAMPLES = 150
UNIFORM = np.full((NUM_SAMPLES, 7), 1 / 7)
LABELS = 0.1 * UNIFORM + 0.9 * np.eye(7)[1]


@pytest.fixture
def send_consensus(run_dir, send_request):
    """A function that has a client with three rounds learn soft labels, up to any refusal."""
    set_algorithm(run_dir.client(0), rounds=3)
    assert read_refusal(send_request("train")) is None

    def send(probs=LABELS, index=1):
        reply = send_request(SEND, **label_chunks("consensus", index, probs)[0])
        return reply if read_refusal(reply) else send_request("codistill", round_number=index)

    return send


def predict(send_request, **fields):
    name = f"predict/{fields}"
    return parse_release(send_request("predict_transfer", name, **fields), name).arrays["probs"]


def test_teacher_is_codistilled_only_after_the_last_soft_label_chunk(
    send_consensus, send_request, run_dir
):
    initial = predict(send_request)
    first, last = label_chunks("consensus", 1, LABELS, 1400)
    send_request(SEND, "first", **first)
    assert_refused(send_request("codistill", round_number=1), ReleaseError, key="consensus")
    assert (predict(send_request, round_number=1) == initial).all()
    send_request(SEND, "last", **last)
    assert parse_metrics(send_request("codistill", round_number=1)) == {"num_samples": NUM_SAMPLES}
    distilled = predict(send_request, round_number=1)
    assert distilled[:, 1].mean() > initial[:, 1].mean()
    assert (predict(send_request) == initial).all(), "the first round's teacher is still there"
    assert (predict(send_request, round_number=2) == distilled).all(), "round 2 had no consensus"
    assert_refused(send_request("predict_transfer", round_number=10**12), ReleaseError, key="round")
    texts = read_rows(run_dir.public / "transfer.jsonl")["text"][:50]
    assert (probe(run_dir.client(0), texts) == distilled).all(), (
        "the audit attacks the last teacher"
    )


def test_resending_codistillation_targets_does_not_retrain_teacher(send_consensus, send_request):
    send_consensus()
    distilled = predict(send_request, round_number=1)
    assert parse_metrics(send_consensus()) == {"num_samples": NUM_SAMPLES}
    assert_refused(send_consensus(UNIFORM), PolicyError, key="consensus")
    assert (predict(send_request, round_number=1) == distilled).all()


def test_replaced_teacher_is_deleted_and_never_trained_again(send_consensus, send_request, run_dir):
    initial = predict(send_request)
    send_consensus()
    send_consensus(UNIFORM, index=2)
    predict(send_request, round_number=2)
    assert not list(run_dir.client(0).glob("rounds/1/teacher/*"))
    assert (predict(send_request) == initial).all()

    assert_refused(send_consensus(UNIFORM), PolicyError, key="consensus")
    assert_refused(send_consensus(), PolicyError, code="out_of_order")
    assert read_refusal(send_request("predict_transfer", round_number=1))


def test_overlapping_soft_label_chunks_cannot_fill_the_disk(send_consensus, send_request, run_dir):
    first, _ = label_chunks("consensus", 1, LABELS, 1400)
    for start in range(0, 700, 100):
        send_request(SEND, str(start), **first | {"start": start})
    for start in (-1, 701, 10**9):
        assert_refused(send_request(SEND, **first | {"start": start}), ReleaseError, key="start")
    stored = (file for file in (run_dir.client(0) / "inputs").rglob("*") if file.is_file())
    assert 0 < sum(file.stat().st_size for file in stored) <= 2 * LABELS.size
    assert parse_metrics(send_consensus()) == {"num_samples": NUM_SAMPLES}


@pytest.mark.parametrize(
    ("changes", "key"),
    [
        ({"index": 3}, "round"),
        ({"probs": np.nan * LABELS}, "arrays"),
        ({"probs": 2 * LABELS}, "probs"),
        ({"probs": 2 * LABELS - UNIFORM}, "probs"),
        ({"probs": LABELS[:100]}, "size"),
        ({"probs": np.tile(LABELS, (2, 1))}, "size"),
    ],
)
def test_invalid_soft_labels_are_refused(changes, key, send_consensus, send_request):
    initial = predict(send_request)
    assert_refused(send_consensus(**changes), ReleaseError, key=key)
    assert_refused(send_request("codistill", round_number=1), ReleaseError, key="consensus")
    assert (predict(send_request, round_number=1) == initial).all()


def test_privacy_policy_can_forbid_codistillation(send_consensus, send_request, run_dir):
    write_policy(run_dir.client(0), PrivacyPolicy(allow=["defaults", "-codistillation"]))
    assert_refused(send_consensus(), PolicyError, key="input")
    assert_refused(
        send_request("codistill", round_number=1), PolicyError, key="allow.codistillation"
    )


def test_deployed_client_requires_opt_in_for_codistillation(deployed):
    run = "aaaaaaaaaaaa/0"
    set_algorithm(deployed.directory(run), rounds=2)
    (labels,) = label_chunks("consensus", 1, UNIFORM)
    assert_refused(deployed.request(run, SEND, **labels), PolicyError, key="input")
    reply = deployed.request(run, "codistill", round_number=1)
    assert_refused(reply, PolicyError, key="allow.codistillation")
    deployed.set_policy(run, allow=["defaults", "codistillation"])
    deployed.request(run, SEND, **labels)
    reply = deployed.request(run, "codistill", round_number=1)
    assert parse_metrics(reply) == {"num_samples": NUM_SAMPLES}
    kinds = [(e["kind"], e["metric_names"]) for e in read_ledger(deployed.state / "ledger.jsonl")]
    assert kinds == [("send", ["bytes"]), ("codistill", ["num_samples"])]
