"""What a server learns of a real client's rows from its refusals: nothing."""

from __future__ import annotations

import json

from clients import refusals
from clients.classification.client import ClassifierClient
from fedkd._flower.serde import encode_content
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.errors import DataError
from fedkd.protocol.client_config import DELIVERED_DIR
from fedkd.protocol.messages import refusal_reason
from fedkd.protocol.release import fingerprint

RUN = "0123456789ab/0"


def test_near_duplicates_tell_a_server_no_member(deployed, prepared):
    """It sent a set for each text that it wondered about; refused were those of the client."""
    deployed.protect(RUN, max_near_duplicate_fraction=0.0)
    home = deployed.home(RUN)
    write_json(
        home / "client.json", read_json(home / "client.json") | {"public_dir": DELIVERED_DIR}
    )
    filler = read_rows(prepared.public / "transfer.jsonl")["text"][:59]
    members = read_rows(home / "private.jsonl")["text"][:20]
    others = read_rows(prepared.client(1) / "private.jsonl")["text"][:20]
    reasons = []
    for number, text in enumerate((*members, *others)):
        texts = [text, *filler]
        asked = {"transfer_id": fingerprint(texts), "start": 0, "stop": 60}
        sent = asked | {"num_samples": 60, "texts": json.dumps(texts)}
        replies = [deployed.ask(RUN, "query.send_public_data", f"receive {number}", **sent)]
        replies.append(deployed.ask(RUN, "query.predict", f"answer {number}", **asked))
        reasons.append([refusal_reason(reply) for reply in replies])
    assert reasons[0][0] is None and all(refused for _, refused in reasons)
    assert len({refused for _, refused in reasons}) == 1, "the answer is the same for all"
    assert len({refused for refused, _ in reasons[1:]}) == 1, "there is no second set"


def test_errors_beside_private_rows_have_one_text_and_an_end(deployed, monkeypatch):
    private = DataError("only 3 rows say 'gout'", key="gout", value=3, code="rare_label")
    errors = iter([private, KeyError("gout"), *[ValueError()] * 9])

    def fail(client):
        raise next(errors)

    monkeypatch.setattr(ClassifierClient, "train", fail)
    monkeypatch.setattr(refusals, "MAX_REDACTED_REFUSALS", 4)
    runs = [RUN, RUN, "0123456789ab/1"] * 2  # counted together
    replies = [deployed.ask(run, "train.teacher", run) for run in runs]
    assert len({encode_content(reply) for reply in replies[:4]}) == 1
    reasons = [refusal_reason(reply) for reply in replies]
    assert reasons[:4] == [refusals.REDACTED_MESSAGE] * 4
    assert all("until its operator has read errors.log" in reason for reason in reasons[4:])
    log = (deployed.home(RUN) / "errors.log").read_text()
    assert "only 3 rows say 'gout'" in log and "KeyError" in log


def test_what_no_row_decides_is_explained(deployed):
    deployed.protect(RUN, allowed_requests=("describe",))
    assert "be one of describe" in refusal_reason(deployed.ask(RUN, "train.teacher"))
