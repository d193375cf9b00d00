"""What a client does with a digest, and with one that it must not learn from."""

from __future__ import annotations

import numpy as np
import pytest

from clients.classification.probe import probe
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.privacy.ledger import read_ledger
from fedkd.privacy.policy import write_policy
from fedkd.protocol.messages import (
    parse_description,
    parse_metrics,
    parse_release,
    refusal_reason,
)
from fedkd.scenario.privacy import PrivacyPolicy
from fedkd.subclass.query import encode_membership

ROWS = 150


@pytest.fixture
def digest(folder, ask):
    """Send a digest, or a part of one, to a client that has agreed to three rounds."""
    file = folder.client(0) / "client.json"
    values = read_json(file)
    write_json(file, values | {"rounds": {"count": 3}})
    labels = len(values["class_names"])
    assert refusal_reason(ask("train.teacher")) is None
    probs = np.full((ROWS, labels), 0.1 / (labels - 1))
    probs[:, 1] = 0.9

    def send(start=0, stop=ROWS, *, round_number=1, probs=probs, **fields):
        return ask(
            "train.codistill",
            f"digest/{start}/{round_number}",
            **{"first": 0, "last": ROWS, "start": start, "round_number": round_number} | fields,
            probs=encode_membership(probs[start:stop].astype(np.float16)),
        )

    return send


def answers(ask, **fields):
    name = f"predict/{fields}"
    return parse_release(ask("query.predict", name, **fields), name).arrays["probs"]


def test_teacher_moves_towards_the_digest_once_all_of_it_is_there(digest, ask, folder):
    alone = answers(ask)
    assert parse_metrics(digest(0, 100)) == {"num_samples": 0}
    assert (answers(ask, round_number=1) == alone).all()
    assert parse_metrics(digest(100)) == {"num_samples": ROWS}
    taught = answers(ask, round_number=1)
    assert taught[:, 1].mean() > alone[:, 1].mean()
    assert (answers(ask) == alone).all(), "the first round's teacher is still there"
    assert (answers(ask, round_number=2) == taught).all(), "it was not asked to learn again"
    assert (answers(ask, round_number=10**12) == taught).all()
    texts = read_rows(folder.public / "transfer.jsonl")["text"][:50]
    assert (probe(folder.client(0), texts) == taught).all(), "the audit attacks the last teacher"


def test_a_digest_that_comes_again_changes_nothing(digest, ask):
    digest()
    taught = answers(ask, round_number=1)
    assert parse_metrics(digest(probs=np.full((ROWS, 7), 1 / 7))) == {"num_samples": ROWS}
    assert (answers(ask, round_number=1) == taught).all()


def test_blocks_that_overlap_are_refused(digest, folder):
    """Every other slice of the same rows would lie on the disk as a file of its own."""
    digest(20, 60)
    for start, stop in ((20, 50), (0, 21), (59, 100), (30, 31), (20, 20), (100, 100)):
        assert "refused" in parse_description(digest(start, stop))
    stored = folder.client(0) / "rounds/1/digest"
    assert [file.name for file in stored.iterdir()] == [f"{20:012d}.npy"]
    assert [parse_metrics(digest(*rows)) for rows in ((20, 60), (60, 150), (0, 20))] == [
        {"num_samples": 0},
        {"num_samples": 0},
        {"num_samples": ROWS},
    ]


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"transfer_id": "f" * 64}, "this client's transfer set"),
        ({"round_number": 3}, "be one that this client has agreed to"),
        ({"probs": np.full((ROWS, 7), np.nan)}, "be distributions over the labels"),
        ({"last": 100}, "lie in rows 0–100"),
        ({"last": 2000}, "150"),
    ],
)
def test_what_is_no_digest_is_refused_in_the_ledger(fields, reason, digest, ask, folder):
    alone = answers(ask)
    assert reason in str(parse_description(digest(**fields))["refused"])
    entry = read_ledger(folder.client(0) / "ledger.jsonl")[-1]
    assert entry["kind"] == "codistill" and "refused" in entry["metric_names"]
    assert entry["description"].startswith("a refusal")
    assert (answers(ask, round_number=1) == alone).all()


def test_policy_has_the_last_word(digest, ask, folder):
    write_policy(folder.client(0), PrivacyPolicy(allow_codistillation=False))
    assert "allow_codistillation" in str(parse_description(digest())["refused"])


def test_a_real_client_learns_only_where_its_operator_says_so(deployed):
    run = "aaaaaaaaaaaa/0"
    file = deployed.home(run) / "client.json"
    write_json(file, read_json(file) | {"rounds": {"count": 2}})
    probs = encode_membership(np.full((ROWS, 7), 1 / 7, np.float16))
    fields = {"first": 0, "last": ROWS, "start": 0, "round_number": 1, "probs": probs}
    reply = deployed.ask(run, "train.codistill", "one", **fields)
    assert "allow_codistillation=None" in str(parse_description(reply)["refused"])
    deployed.protect(run, allow_codistillation=True)
    assert parse_metrics(deployed.ask(run, "train.codistill", "two", **fields)) == {
        "num_samples": ROWS
    }
    kinds = [(e["kind"], e["metric_names"]) for e in read_ledger(deployed.state / "ledger.jsonl")]
    assert kinds == [("codistill", ["refused", "refused_key"]), ("codistill", ["num_samples"])]
