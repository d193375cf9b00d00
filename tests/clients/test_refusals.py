"""Tests that a deployed client's refusals do not leak private data."""

from __future__ import annotations

import json

from clients import refusals
from clients.classification.client import ClassifierClient
from fedkd._flower.serde import encode_content
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.errors import DataError, PolicyError
from fedkd.protocol.client_config import DELIVERED_DIR
from fedkd.protocol.messages import read_refusal
from fedkd.protocol.release import fingerprint
from tests.errors import assert_refused

RUN = "0123456789ab/0"


def test_near_duplicate_refusals_do_not_enable_membership_inference(deployed, prepared):
    """The attacker sends one transfer set per candidate text and observes which are refused."""
    deployed.set_policy(RUN, max_near_duplicate_fraction=0.0)
    client_dir = deployed.directory(RUN)
    write_json(
        client_dir / "client.json",
        read_json(client_dir / "client.json") | {"public_dir": DELIVERED_DIR},
    )
    filler = read_rows(prepared.public / "transfer.jsonl")["text"][:59]
    members = read_rows(client_dir / "private.jsonl")["text"][:20]
    non_members = read_rows(prepared.client(1) / "private.jsonl")["text"][:20]
    failures = []
    for index, text in enumerate((*members, *non_members)):
        texts = [text, *filler]
        query = {"transfer_id": fingerprint(texts), "start": 0, "stop": 60}
        sent = query | {"num_samples": 60, "texts": json.dumps(texts)}
        replies = [deployed.request(RUN, "query.send_public_data", f"receive {index}", **sent)]
        replies.append(deployed.request(RUN, "query.predict", f"predict {index}", **query))
        failures.append([read_refusal(reply) for reply in replies])
    assert failures[0][0] is None and all(refused for _, refused in failures)
    assert len({refused for _, refused in failures}) == 1, "all refusals must be identical"
    assert len({refused for refused, _ in failures[1:]}) == 1, "later sets are refused identically"


def test_data_dependent_errors_are_redacted_and_eventually_pause_the_client(deployed, monkeypatch):
    private = DataError("only 3 rows say 'gout'", key="gout", value=3, code="rare_label")
    errors = iter([private, KeyError("gout"), *[ValueError()] * 9])

    def fail(client):
        raise next(errors)

    monkeypatch.setattr(ClassifierClient, "train", fail)
    monkeypatch.setattr(refusals, "MAX_REDACTED_REFUSALS", 4)
    runs = [RUN, RUN, "0123456789ab/1"] * 2  # Failures are counted across runs.
    replies = [deployed.request(run, "train.teacher", run) for run in runs]
    assert len({encode_content(reply) for reply in replies[:4]}) == 1
    assert_refused(replies[0], DataError, key=None, code="withheld")
    assert not any(b"gout" in encode_content(reply) for reply in replies)
    for reply in replies[4:]:
        assert_refused(reply, PolicyError, code="too_many_refusals")
    log = (deployed.directory(RUN) / "errors.log").read_text()
    assert "only 3 rows say 'gout'" in log and "KeyError" in log


def test_privacy_policy_errors_reach_the_server_unredacted(deployed):
    deployed.set_policy(RUN, allowed_requests=("describe",))
    assert_refused(deployed.request(RUN, "train.teacher"), PolicyError, key="request")
