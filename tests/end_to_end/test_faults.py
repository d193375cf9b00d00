"""End-to-end tests of retries and the quorum when a client sends invalid predictions."""

from collections.abc import Callable

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord, Context, Message
from flwr.clientapp import ClientApp

from clients.app import app
from fedkd._utils.files import read_json
from fedkd.errors import QuorumError
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import run, same_result, small
from tests.errors import events, raises
from tests.federation.step_requests import request_stage
from tests.wire import expand

Corruption = Callable[[Message], None]
BAD_NODE = 1  # the second client


class FaultyClients(ClientApp):
    """A ClientApp that corrupts the predictions of one client."""

    def __init__(self, corrupt: Corruption, attempts: int | None = None) -> None:
        super().__init__()
        self._corrupt = corrupt
        self._attempts = attempts
        self.rejections: list[str] = []

    def __call__(self, message: Message, context: Context) -> Message:
        reply = app(message, context)
        bad = context.node_config["partition-id"] == BAD_NODE
        if bad and request_stage(message)[0].startswith("predict_"):
            request = message.content.config_records["request"]
            self.rejections.append(str(request.get("rejected", "")))
            if self._attempts is None or int(str(request["attempt"])) < self._attempts:
                self._corrupt(reply)
        return reply


def inject_nan(reply: Message) -> None:
    probs = expand(reply.content).array_records["release.arrays"]["probs"].numpy().copy()
    probs[0, 0] = np.nan
    reply.content["release.arrays"] = ArrayRecord({"probs": Array(probs)})


@pytest.mark.slow
def test_run_continues_without_faulty_client_if_quorum_is_met(public_run, tmp_path):
    scenario = small(
        tmp_path,
        public=True,
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        method=[{"name": "cross-entropy"}],
    )
    client = FaultyClients(inject_nan)
    folder = run(scenario, client_app=client)
    bad, *good = np.roll(list(read_json(public_run.result)["clients"]), -BAD_NODE).tolist()
    failures = events(folder, event="unusable reply")
    assert {event["client"] for event in failures} == {bad}
    assert failures == events(folder, error="ReleaseError", key="probs")
    assert failures[0]["reason"] in client.rejections
    assert not (folder.transfer_predictions / bad / "received.jsonl").exists()
    for peer in good:
        expected = (public_run.transfer_predictions / peer / "probs.npy").read_bytes()
        assert (folder.transfer_predictions / peer / "probs.npy").read_bytes() == expected
    baselines = read_json(folder.result)["baselines"]
    teachers = {name for name in baselines if name.startswith("teacher/")}
    assert teachers == {f"teacher/{peer}" for peer in good}


@pytest.mark.slow
def test_transient_fault_is_retried_without_changing_results(public_run, tmp_path):
    folder = run(small(tmp_path, public=True), client_app=FaultyClients(inject_nan, attempts=1))
    assert same_result(public_run, folder)
    assert {event["attempt"] for event in events(folder, event="unusable reply")} == {0}


@pytest.mark.slow
def test_run_that_loses_quorum_keeps_received_predictions_and_resumes(public_run, tmp_path):
    scenario = small(tmp_path, public=True)
    with raises(QuorumError, key="clients.quorum", value=3):
        run(scenario, client_app=FaultyClients(inject_nan))
    folder = RunDirectory(scenario.folder(0))
    assert len(list(folder.transfer_predictions.glob("*/received.jsonl"))) == 3
    assert not folder.done
    assert same_result(public_run, run(scenario))
