"""On real machines each reply is signed: nobody answers for another, and nobody is shut out."""

from __future__ import annotations

from pathlib import Path

import pytest
from flwr.app import RecordDict

from fedkd._flower.serde import encode_content
from fedkd._utils.files import read_jsonl, write_json
from fedkd.deploy.certificates import make_node_key
from fedkd.errors import LedgerError, QuorumError
from fedkd.privacy.ledger import CHAIN_KEYS, Ledger, comparable_fields, metrics_entry, open_ledger
from fedkd.privacy.ledger_comparison import check_signatures
from fedkd.protocol.messages import description_content, get_metric_names, metrics_content
from fedkd.protocol.receipts import attach_receipt, read_client_registry, receipt_signer
from fedkd.run_directory import RunDirectory, run_name
from server.protocol import accept_metrics, discover_clients
from server.requests import Request
from tests.server.clients import CLIENTS, Reply, dispatcher, reasons


@pytest.fixture
def run(tmp_path: Path) -> RunDirectory:
    """The run folder of a deployment; the clients' keys and states lie in ``clients`` beside it."""
    folder = RunDirectory(tmp_path / "0123456789ab" / "0")
    for name in CLIENTS:
        (tmp_path / "clients" / name / "state").mkdir(parents=True)
        folder.client_key(name).parent.mkdir(parents=True, exist_ok=True)
        public = make_node_key(tmp_path / "clients" / name / "node.key", name)
        folder.client_key(name).write_bytes(public)
    clients = {name: {} for name in CLIENTS}
    write_json(folder.deployment, {"clients": clients, "memory": "../../memory"})
    return folder


def signing(
    run: RunDirectory, names: dict[str, str] | None = None, told: list | None = None
) -> Reply:
    """Return clients that sign as themselves, whatever ``names`` they give."""

    def reply(client: str, fields: dict[str, object]) -> RecordDict:
        request, name = str(fields["request_id"]), (names or {}).get(client, client)
        described = request.startswith("describe")
        facts_of_client = {"client": name, "num_samples": 3, "label_id": "l", "teacher": "bow"}
        content = (
            description_content(facts_of_client)
            if described
            else metrics_content({"num_samples": 3})
        )
        kind, data = "describe" if described else "train", encode_content(content)
        entry = metrics_entry(name, request, kind, get_metric_names(content), data)
        root = run.root.parents[1] / "clients" / client / "state"
        sign = receipt_signer(root / run_name(run.root), root)
        attach_receipt(content, open_ledger(root / "ledger.jsonl").append(entry, sign))
        if told is not None:
            told.append((client, request, fields.get("ledger_number")))
        return content

    return reply


def train(asker, clients=CLIENTS) -> list[str]:
    requests = [Request(client, "train.teacher", f"train/{client}") for client in clients]
    return asker.send(requests, accept_metrics)


def test_what_a_client_has_signed_stands_in_the_server_s_ledger_and_comes_back(run):
    told: list = []
    asker = dispatcher(run.root, signing(run, told=told))
    assert discover_clients(asker, CLIENTS, 3, "l") == dict.fromkeys(CLIENTS, 3)
    assert train(asker) == list(CLIENTS)
    assert told == [(client, f"describe/{n}", None) for n, client in enumerate(CLIENTS)] + [
        (client, f"train/{client}", 0) for client in CLIENTS
    ]
    known = read_client_registry(run)
    assert known is not None and known.last_receipt("a")[0] == 1
    for line in read_jsonl(run.root / "ledger.jsonl"):
        (own,) = (
            entry
            for entry in read_jsonl(
                run.root.parents[1] / "clients" / line["client"] / "state" / "ledger.jsonl"
            )
            if entry["request"] == line["request"]
        )
        assert own["receipt"] == line["receipt"] and comparable_fields(own) == comparable_fields(
            line
        )


def test_one_client_that_answers_as_another_is_named_and_the_other_is_heard(run):
    asker = dispatcher(run.root, signing(run, {"a": "b"}), retries=0)
    assert discover_clients(asker, CLIENTS, 2, "l") == {"b": 3, "c": 3}
    assert reasons(asker) == ["rejected: Expected signer='a' to be b."]
    assert train(asker, ["b", "c"]) == ["b", "c"]


def test_replies_without_a_signature_are_no_use(run):
    def reply(client, fields):
        return description_content(
            {"client": client, "num_samples": 3, "label_id": "l", "teacher": "bow"}
        )

    asker = dispatcher(run.root, reply, retries=0)
    with pytest.raises(QuorumError, match="describe"):
        discover_clients(asker, CLIENTS, 1, "l")
    assert all("receipt" in reason for reason in reasons(asker))
    assert not (run.root / "ledger.jsonl").exists()


def test_either_side_s_ledger_is_evidence_for_who_has_the_public_keys(run):
    asker = dispatcher(run.root, signing(run))
    discover_clients(asker, CLIENTS, 3, "l")
    train(asker)
    keys, server = run.client_key("a").parent, run.root / "ledger.jsonl"
    own = run.root.parents[1] / "clients" / "a" / "state" / "ledger.jsonl"
    assert check_signatures(server, keys) == (6, 0) and check_signatures(own, keys) == (2, 0)
    lines = list(read_jsonl(server))
    server.unlink()
    for line in lines:  # a whole chain again, in which one reply is larger than it was
        entry = {key: value for key, value in line.items() if key not in CHAIN_KEYS}
        entry["wire_bytes"] += line["request"] == "train/b"
        Ledger(server).append(entry, lambda *_, line=line: line["receipt"])
    with pytest.raises(LedgerError, match=r"\(b, train/b\) to be what its client has signed"):
        check_signatures(server, keys)
