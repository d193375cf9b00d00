"""Tests for request dispatch, error replies and fault injection in the Flower client app."""

from __future__ import annotations

import pytest
from flwr.app import Context, RecordDict

from clients.app import client_folder
from clients.classification.client import ClassifierClient
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.app.scenario.load import dump_scenario
from fedkd.errors import ReleaseError
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.faults import FaultsConfig
from fedkd.federation.misbehavior import Misbehavior
from fedkd.federation.protocol.messages import parse_metrics
from tests.errors import assert_refused
from tests.system.small import small


def test_unexpected_error_discloses_only_its_type_to_the_server(run_dir, send_request, monkeypatch):
    secret = read_rows(run_dir.client(0) / "private.jsonl")["text"][0]

    def leak(client: ClassifierClient) -> None:
        raise ValueError(secret)

    monkeypatch.setattr(ClassifierClient, "train", leak)
    reply = send_request("train.teacher")
    assert_refused(reply, ValueError, code="withheld")
    assert secret.encode() not in encode_content(reply)
    assert secret in (run_dir.client(0) / "errors.log").read_text()


def test_malformed_request_is_refused_with_its_error_type(send_request):
    assert_refused(
        send_request("query.predict", transfer_id="0" * 64), ReleaseError, key="transfer_id"
    )
    assert_refused(send_request("query.send_consensus"), ReleaseError, code="missing_field")


@pytest.mark.parametrize(
    "message_type",
    ["query.predict", "query.bias", "query.send_consensus", "query.follow_up", "evaluate.teacher"],
)
def test_secure_aggregation_client_refuses_unmasked_requests(message_type, run_dir, send_request):
    file = run_dir.client(0) / "client.json"
    write_json(file, read_json(file) | {"secure_aggregation": True})
    for name in ("transfer", "test"):
        assert_refused(send_request(message_type, set=name), ReleaseError, key="query")
    assert not (run_dir.client(0) / "teacher.json").exists()


def test_client_refuses_secure_aggregation_unless_enabled(send_request):
    reply = send_request("query.secagg_keys", session="transfer-0123456789ab")
    assert_refused(reply, ReleaseError, key="secure_aggregation")


@pytest.mark.parametrize(
    ("kind", "records"),
    [("corrupt", {"garbage"}), ("oversize", {"metrics", "padding"}), ("replay", {"metrics"})],
)
def test_injected_fault_affects_the_reply_but_not_client_state(
    kind, records, run_dir, send_request
):
    faults = FaultsConfig(rate=1.0, kinds=[kind], stages=["train"])
    Misbehavior(faults=faults).write(run_dir.client(0))
    assert set(send_request("train.teacher")) == records
    Misbehavior().write(run_dir.client(0))
    assert parse_metrics(send_request("train.teacher"))["num_samples"] > 0


def test_faults_do_not_hide_a_refusal(run_dir, send_request):
    Misbehavior(faults=FaultsConfig(rate=1.0, kinds=["corrupt"])).write(run_dir.client(0))
    reply = send_request("query.predict", transfer_id="0" * 64)
    assert_refused(reply, ReleaseError, key="transfer_id")


def test_scenario_edits_take_effect_only_in_the_next_run(tmp_path):
    file = tmp_path / "small.toml"
    config = {"run-folder": "", "scenario": str(file), "overrides": "[]", "seed": 0}

    def dir_for(run):
        return client_folder(Context(run, 1, {"partition-id": 3}, RecordDict(), config))

    file.write_text(dump_scenario(small(tmp_path)))
    before = dir_for(run=1)
    file.write_text(dump_scenario(small(tmp_path, student={"model": "bow", "epochs": 3})))
    assert dir_for(run=1) == before
    assert dir_for(run=2) != before
