"""A client that misbehaves is told why and left out; the others go on with a quorum."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message
from flwr.clientapp import ClientApp

from clients.app import app
from fedkd._utils.files import read_json
from fedkd.errors import QuorumError
from fedkd.run_directory import RunDirectory
from tests.system.small import run, same_result, small

Corruption = Callable[[Message], None]
BAD_NODE = 1  # the second client


class Faulty(ClientApp):
    """The real app, with one client's answers spoilt."""

    def __init__(self, corrupt: Corruption, attempts: int | None = None) -> None:
        super().__init__()
        self._corrupt = corrupt
        self._attempts = attempts
        self.told: list[str] = []

    def __call__(self, message: Message, context: Context) -> Message:
        reply = app(message, context)
        bad = context.node_config["partition-id"] == BAD_NODE
        if bad and message.metadata.message_type == "query.predict":
            request = message.content.config_records["request"]
            self.told.append(str(request.get("rejected", "")))
            if self._attempts is None or int(str(request["attempt"])) < self._attempts:
                self._corrupt(reply)
        return reply


def not_a_number(reply: Message) -> None:
    probs = reply.content.array_records["release.arrays"]["probs"].numpy().copy()
    probs[0, 0] = np.nan
    reply.content["release.arrays"] = ArrayRecord({"probs": Array(probs)})


def test_quorum_goes_on_without_the_bad_client(honest, tmp_path):
    scenario = small(
        tmp_path,
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        method=[{"name": "cross-entropy"}],
    )
    client = Faulty(not_a_number)
    folder = run(scenario, client_app=client)
    bad, *good = np.roll(list(read_json(honest.result)["clients"]), -BAD_NODE).tolist()
    events = [e for e in folder.records("events") if e["event"] == "unusable reply"]
    assert {event["client"] for event in events} == {bad}
    assert all("non-finite" in event["reason"] for event in events)
    assert any("non-finite" in told for told in client.told), "the client was told why"
    assert not (folder.transfer_predictions / bad / "received.jsonl").exists()
    for client_ in good:
        answers = (honest.intake / client_ / "probs.npy").read_bytes()
        assert (folder.transfer_predictions / client_ / "probs.npy").read_bytes() == answers
    references = read_json(folder.result)["baselines"]
    teachers = {name for name in references if name.startswith("teacher/")}
    assert teachers == {f"teacher/{client_}" for client_ in good}


def test_a_passing_fault_costs_a_retry_and_nothing_else(honest, tmp_path):
    folder = run(small(tmp_path), client_app=Faulty(not_a_number, attempts=1))
    assert same_result(honest, folder)
    events = [e for e in folder.records("events") if e["event"] == "unusable reply"]
    assert {event["attempt"] for event in events} == {0}


@pytest.mark.slow
def test_lost_quorum_says_so_and_keeps_what_came(honest, tmp_path):
    scenario = small(tmp_path)
    with pytest.raises(QuorumError, match="quorum=4"):
        run(scenario, client_app=Faulty(not_a_number))
    folder = RunDirectory(scenario.folder(0))
    assert len(list(folder.transfer_predictions.glob("*/received.jsonl"))) == 3
    assert not folder.done
    assert same_result(honest, run(scenario))
