"""Tests for request dispatch, error replies and fault injection in the Flower client app."""

from dataclasses import asdict

import pytest
from flwr.app import Context, RecordDict

from clients.app import client_folder
from clients.teachers.classifier_client import ClassifierClient
from fedkd._utils.files import read_json, write_json
from fedkd._utils.json_lines import read_rows
from fedkd.app.scenario.load import dump_scenario
from fedkd.errors import ReleaseError
from fedkd.federation.faults import FaultsConfig
from fedkd.federation.misbehavior import Misbehavior
from fedkd.federation.protocol.messages import parse_metrics, read_refusal
from tests.end_to_end.small import small
from tests.errors import assert_refused


def test_simulated_error_has_its_message_only_in_the_private_detail(
    run_dir, send_request, monkeypatch
):
    secret = read_rows(run_dir.client(0) / "private.jsonl")["text"][0]

    def leak(client: ClassifierClient) -> None:
        raise ValueError(secret)

    monkeypatch.setattr(ClassifierClient, "train", leak)
    reply = send_request("train")
    assert_refused(reply, ValueError, code="withheld")
    failure = asdict(read_refusal(reply))
    assert secret in failure.pop("detail") and secret not in str(failure)
    assert secret in (run_dir.client(0) / "errors.log").read_text()


def test_malformed_request_is_refused_with_its_error_type(send_request):
    assert_refused(
        send_request("predict_transfer", transfer_id="0" * 64), ReleaseError, key="transfer_id"
    )
    assert_refused(send_request("train.send"), ReleaseError, code="missing_field")


@pytest.mark.parametrize(
    ("name", "key"),
    [
        *((name, "query") for name in ("predict_transfer", "predict_test")),
        *((name, "privacy.secure_aggregation") for name in ("bias", "subclasses_1", "evaluate")),
        ("train.send", "input"),
    ],
)
def test_secure_aggregation_client_refuses_unmasked_requests(name, key, run_dir, send_request):
    file = run_dir.client(0) / "client.json"
    write_json(file, read_json(file) | {"secure_aggregation": True})
    assert read_refusal(send_request(name, input="subclasses_1", input_round=0)).key == key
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
    assert set(send_request("train")) == records
    Misbehavior().write(run_dir.client(0))
    assert parse_metrics(send_request("train"))["num_samples"] > 0


def test_faults_do_not_hide_a_refusal(run_dir, send_request):
    Misbehavior(faults=FaultsConfig(rate=1.0, kinds=["corrupt"])).write(run_dir.client(0))
    reply = send_request("predict_transfer", transfer_id="0" * 64)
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
