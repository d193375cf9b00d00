"""Tests for signing and verifying the receipts attached to client replies."""

from pathlib import Path

import pytest

from fedkd.app.deploy.certificates import make_node_key
from fedkd.errors import ReleaseError
from fedkd.federation._flower.serde import decode_content, encode_content
from fedkd.federation.privacy.ledger import (
    comparable_fields,
    metrics_entry,
    open_ledger,
    read_ledger,
)
from fedkd.federation.protocol.messages import metrics_content
from fedkd.federation.protocol.receipts import (
    ClientRegistry,
    Receipt,
    attach_receipt,
    detach_receipt,
    receipt_signer,
    verify_receipt,
)
from tests.errors import raises

RUN = "0123456789ab/3"
ENTRY = metrics_entry("a", "train/a", "train", ["num_samples"], b"content")


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Path, Path]]:
    """Return each client's state directory and public key file."""
    base = tmp_path_factory.mktemp("clients")
    keys = {}
    for name in "ab":
        (base / name / "state").mkdir(parents=True)
        public = base / f"{name}.pub"
        public.write_bytes(make_node_key(base / name / "node.key", name))
        keys[name] = (base / name / "state", public)
    return keys


def signed_entry(root: Path, ledger: Path) -> dict:
    return dict(open_ledger(ledger).append(ENTRY, receipt_signer(root / RUN, root)))


def test_attaching_and_detaching_signed_ledger_entry_preserves_the_reply(clients, tmp_path):
    root, public = clients["a"]
    signed = signed_entry(root, tmp_path / "ledger.jsonl")
    content = metrics_content({"num_samples": 3})
    original = encode_content(content)
    attach_receipt(content, signed)
    received = decode_content(encode_content(content))
    receipt = detach_receipt(received)
    assert encode_content(received) == original
    assert (receipt.run, receipt.number, receipt.hash) == (RUN, 0, signed["hash"])
    assert verify_receipt(public, comparable_fields(ENTRY), receipt)
    with raises(ReleaseError, key="records"):
        detach_receipt(received)


def test_ledger_signing_is_idempotent_and_preserves_hash_chain(clients, tmp_path):
    root, _ = clients["a"]
    ledger = tmp_path / "ledger.jsonl"
    first = signed_entry(root, ledger)
    assert signed_entry(root, ledger) == first
    second = open_ledger(ledger).append(metrics_entry("a", "other", "train", [], b""))
    assert "receipt" not in second and second["previous"] == first["hash"]
    assert [entry["hash"] for entry in read_ledger(ledger)] == [first["hash"], second["hash"]]


@pytest.mark.parametrize("change", ["entry", "run", "number", "hash", "signature"])
def test_tampered_ledger_entry_signature_fails_verification(change, clients, tmp_path):
    root, public = clients["a"]
    signed = signed_entry(root, tmp_path / "ledger.jsonl")
    values, entry = dict(signed["receipt"]), dict(ENTRY)
    changed = {
        "run": "0123456789ab/4",
        "number": 1,
        "hash": "0" * 64,
        "signature": values["signature"][:-2] + "00",
    }
    if change == "entry":
        entry["wire_bytes"] += 1
    else:
        values[change] = changed[change]
    assert not verify_receipt(public, comparable_fields(entry), Receipt(**values))


def test_privacy_ledger_receipt_with_wrong_signer_or_run_is_rejected(clients, tmp_path):
    registry = ClientRegistry({name: key for name, (_, key) in clients.items()}, tmp_path)
    signed = signed_entry(clients["b"][0], tmp_path / "ledger.jsonl")
    receipt = Receipt(**signed["receipt"])
    registry.verify("b", comparable_fields(ENTRY), receipt, RUN)
    for client in ("a", "../b"):
        with raises(ReleaseError, key="signer", value="b"):
            registry.verify(client, comparable_fields(ENTRY), receipt, RUN)
    with raises(ReleaseError, key="receipt.run"):
        registry.verify("b", comparable_fields(ENTRY), receipt, "0123456789ab/4")
    registry_without_b = ClientRegistry({"a": registry.keys["a"]}, tmp_path)
    with raises(ReleaseError, key="signer", value=None):
        registry_without_b.verify("a", comparable_fields(ENTRY), receipt, RUN)


def test_client_registry_stores_latest_signed_ledger_hash_per_client(tmp_path):
    registry = ClientRegistry({}, tmp_path)
    assert registry.last_receipt("a") is None
    for index in (4, 9, 7):
        receipt = Receipt(run=RUN, number=index, hash=f"{index}" * 64, signature="ab" * 50)
        registry.save_receipt("a", receipt)
    assert registry.last_receipt("a") == (9, "9" * 64) and registry.last_receipt("b") is None
    assert [file.name for file in tmp_path.iterdir()] == ["a.json"]
