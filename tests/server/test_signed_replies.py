"""Tests that reply signatures prevent client impersonation in a deployment."""

from pathlib import Path

import pytest
from flwr.app import RecordDict

from fedkd._utils.files import write_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.app.deploy.certificates import make_node_key
from fedkd.errors import LedgerError, QuorumError
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.deployment_settings import PROTOCOL_VERSION
from fedkd.federation.privacy.ledger import (
    CHAIN_KEYS,
    Ledger,
    comparable_fields,
    metrics_entry,
    open_ledger,
)
from fedkd.federation.privacy.ledger_comparison import check_signatures
from fedkd.federation.protocol.messages import (
    description_content,
    get_metric_names,
    metrics_content,
)
from fedkd.federation.protocol.receipts import attach_receipt, read_client_registry, receipt_signer
from fedkd.federation.run_directory import RunDirectory, run_name
from server.protocol import accept_metrics, discover_clients
from tests.errors import raises
from tests.server.clients import CLIENTS, Reply, dispatcher, failures, step_request


@pytest.fixture
def run(tmp_path: Path) -> RunDirectory:
    """Create a deployment's run directory, with client keys and state in ``tmp_path/clients``."""
    folder = RunDirectory(tmp_path / "0123456789ab" / "0")
    for name in CLIENTS:
        (tmp_path / "clients" / name / "state").mkdir(parents=True)
        folder.client_key(name).parent.mkdir(parents=True, exist_ok=True)
        public = make_node_key(tmp_path / "clients" / name / "node.key", name)
        folder.client_key(name).write_bytes(public)
    clients = {name: {} for name in CLIENTS}
    write_json(
        folder.deployment,
        {"clients": clients, "memory": "../../memory", "revision": PROTOCOL_VERSION},
    )
    return folder


def signing_clients(
    run: RunDirectory, names: dict[str, str] | None = None, received: list | None = None
) -> Reply:
    """Simulate clients that sign with their real keys, even if ``names`` makes them impostors."""

    def reply(client: str, fields: dict[str, object]) -> RecordDict:
        request, name = str(fields["request_id"]), (names or {}).get(client, client)
        is_describe = request.startswith("describe")
        description = {"client": name, "num_samples": 3, "label_id": "l", "teacher": "bow"}
        content = (
            description_content(description) if is_describe else metrics_content({"num_samples": 3})
        )
        kind, data = "describe" if is_describe else "train", encode_content(content)
        entry = metrics_entry(name, request, kind, get_metric_names(content), data)
        root = run.root.parents[1] / "clients" / client / "state"
        sign = receipt_signer(root / run_name(run.root), root)
        attach_receipt(content, open_ledger(root / "ledger.jsonl").append(entry, sign))
        if received is not None:
            received.append((client, request, fields.get("ledger_number")))
        return content

    return reply


def train(server, clients=CLIENTS) -> list[str]:
    requests = [step_request(client, "train", f"train/{client}") for client in clients]
    return server.send(requests, accept_metrics)


def test_receipts_are_stored_in_server_ledger_and_acknowledged(run):
    received: list = []
    server = dispatcher(run.root, signing_clients(run, received=received))
    assert discover_clients(server, CLIENTS, 3, "l") == dict.fromkeys(CLIENTS, 3)
    assert train(server) == list(CLIENTS)
    assert received == [(client, f"describe/{n}", None) for n, client in enumerate(CLIENTS)] + [
        (client, f"train/{client}", 0) for client in CLIENTS
    ]
    registry = read_client_registry(run)
    assert registry is not None and registry.last_receipt("a")[0] == 1
    for line in read_jsonl(run.root / "ledger.jsonl"):
        (client_entry,) = (
            entry
            for entry in read_jsonl(
                run.root.parents[1] / "clients" / line["client"] / "state" / "ledger.jsonl"
            )
            if entry["request"] == line["request"]
        )
        assert client_entry["receipt"] == line["receipt"] and comparable_fields(
            client_entry
        ) == comparable_fields(line)


def test_impersonation_is_rejected_without_excluding_the_victim(run):
    server = dispatcher(run.root, signing_clients(run, {"a": "b"}), retries=0)
    assert discover_clients(server, CLIENTS, 2, "l") == {"b": 3, "c": 3}
    assert failures(server) == ["signer"]
    assert train(server, ["b", "c"]) == ["b", "c"]


def test_unsigned_replies_are_rejected(run):
    def reply(client, fields):
        return description_content(
            {"client": client, "num_samples": 3, "label_id": "l", "teacher": "bow"}
        )

    server = dispatcher(run.root, reply, retries=0)
    with raises(QuorumError, key="clients.quorum", value=0):
        discover_clients(server, CLIENTS, 1, "l")
    assert failures(server) == ["records"] * 3
    assert not (run.root / "ledger.jsonl").exists()


def test_check_signatures_detects_rewritten_ledger(run):
    server = dispatcher(run.root, signing_clients(run))
    discover_clients(server, CLIENTS, 3, "l")
    train(server)
    keys, server_ledger = run.client_key("a").parent, run.root / "ledger.jsonl"
    client_ledger = run.root.parents[1] / "clients" / "a" / "state" / "ledger.jsonl"
    assert check_signatures(server_ledger, keys) == (6, 0)
    assert check_signatures(client_ledger, keys) == (2, 0)
    lines = list(read_jsonl(server_ledger))
    server_ledger.unlink()
    for line in lines:  # Rebuild a valid hash chain around one modified entry.
        entry = {key: value for key, value in line.items() if key not in CHAIN_KEYS}
        entry["wire_bytes"] += line["request"] == "train/b"
        Ledger(server_ledger).append(entry, lambda *_, line=line: line["receipt"])
    modified = [line["request"] for line in lines].index("train/b")
    with raises(LedgerError, code="invalid_signature", value=modified):
        check_signatures(server_ledger, keys)
