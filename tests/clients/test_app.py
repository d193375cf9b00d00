"""What a client replies to a message: a release, figures, or a refusal that quotes no text."""

from __future__ import annotations

import pytest
from flwr.app import Context, RecordDict

from clients.app import client_folder
from clients.classification.client import ClassifierClient
from fedkd._utils.files import read_json, read_rows, write_json
from fedkd.protocol.messages import parse_metrics, refusal_reason
from fedkd.scenario.load import dump_scenario
from tests.system.small import small


def test_an_error_leaves_with_its_type_alone(folder, ask, monkeypatch):
    secret = read_rows(folder.client(0) / "private.jsonl")["text"][0]

    def leak(client: ClassifierClient) -> None:
        raise ValueError(secret)

    monkeypatch.setattr(ClassifierClient, "train", leak)
    assert refusal_reason(ask("train.teacher")) == "ValueError; see errors.log of this client"
    assert secret in (folder.client(0) / "errors.log").read_text()


def test_a_mistake_in_the_request_explains_itself(ask):
    reason = refusal_reason(ask("query.predict", transfer_id="0" * 64))
    assert reason is not None and reason.startswith("ReleaseError: Expected transfer_id=")
    assert "KeyError" in (refusal_reason(ask("query.send_public_data")) or "")


@pytest.mark.parametrize(
    "message_type",
    ["query.predict", "query.bias", "query.send_consensus", "query.follow_up", "evaluate.teacher"],
)
def test_who_agreed_to_secure_sums_answers_nothing_alone(message_type, folder, ask):
    file = folder.client(0) / "client.json"
    write_json(file, read_json(file) | {"secure_aggregation": True})
    for name in ("transfer", "test"):
        reason = refusal_reason(ask(message_type, set=name))
        assert reason is not None and "sum over clients" in reason
    assert not (folder.client(0) / "teacher.json").exists()


def test_a_client_that_answers_alone_takes_no_part_in_secure_sums(ask):
    reason = refusal_reason(ask("query.secagg_keys", session="transfer-0123456789ab"))
    assert reason is not None and "client.json" in reason


@pytest.mark.parametrize(
    ("kind", "told"),
    [("corrupt", {"garbage"}), ("oversize", {"metrics", "padding"}), ("replay", {"metrics"})],
)
def test_drawn_faults_spoil_the_reply_and_not_the_client(kind, told, folder, ask):
    file = folder.client(0) / "client.json"
    honest = read_json(file)
    write_json(file, honest | {"faults": {"rate": 1.0, "kinds": [kind], "stages": ["train"]}})
    assert set(ask("train.teacher")) == told
    write_json(file, honest)
    assert parse_metrics(ask("train.teacher"))["num_samples"] > 0


def test_a_scenario_that_is_edited_meanwhile_counts_from_the_next_run_on(tmp_path):
    file = tmp_path / "small.toml"
    config = {"run-folder": "", "scenario": str(file), "overrides": "[]", "seed": 0}

    def folder_in(run):
        return client_folder(Context(run, 1, {"partition-id": 3}, RecordDict(), config))

    file.write_text(dump_scenario(small(tmp_path)))
    before = folder_in(run=1)
    file.write_text(dump_scenario(small(tmp_path, student={"model": "bow", "epochs": 3})))
    assert folder_in(run=1) == before
    assert folder_in(run=2) != before
