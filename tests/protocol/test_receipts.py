"""Receipts: who signed a reply is known to whoever has the public keys, and nobody else can."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._flower.serde import decode_content, encode_content
from fedkd.deploy.certificates import make_node_key
from fedkd.errors import ReleaseError
from fedkd.privacy.ledger import comparable_fields, metrics_entry, open_ledger, read_ledger
from fedkd.protocol.messages import metrics_content
from fedkd.protocol.receipts import (
    ClientRegistry,
    Receipt,
    attach_receipt,
    detach_receipt,
    receipt_signer,
    verify_receipt,
)

RUN = "0123456789ab/3"
ENTRY = metrics_entry("a", "train/a", "train", ["num_samples"], b"content")


@pytest.fixture(scope="module")
def clients(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Path, Path]]:
    """The root of every client's state, beside its node key, and the file of its public key."""
    base = tmp_path_factory.mktemp("clients")
    keys = {}
    for name in "ab":
        (base / name / "state").mkdir(parents=True)
        public = base / f"{name}.pub"
        public.write_bytes(make_node_key(base / name / "node.key", name))
        keys[name] = (base / name / "state", public)
    return keys


def signed_line(root: Path, ledger: Path) -> dict:
    return dict(open_ledger(ledger).append(ENTRY, receipt_signer(root / RUN, root)))


def test_a_receipt_crosses_beside_the_content_and_leaves_it_as_it_was(clients, tmp_path):
    root, public = clients["a"]
    line = signed_line(root, tmp_path / "ledger.jsonl")
    content = metrics_content({"num_samples": 3})
    honest = encode_content(content)
    attach_receipt(content, line)
    received = decode_content(encode_content(content))
    receipt = detach_receipt(received)
    assert encode_content(received) == honest
    assert (receipt.run, receipt.number, receipt.hash) == (RUN, 0, line["hash"])
    assert verify_receipt(public, comparable_fields(ENTRY), receipt)
    with pytest.raises(ReleaseError, match="receipt"):
        detach_receipt(received)


def test_a_line_is_signed_once_and_its_chain_holds_with_and_without(clients, tmp_path):
    root, _ = clients["a"]
    ledger = tmp_path / "ledger.jsonl"
    first = signed_line(root, ledger)
    assert signed_line(root, ledger) == first
    second = open_ledger(ledger).append(metrics_entry("a", "other", "train", [], b""))
    assert "receipt" not in second and second["previous"] == first["hash"]
    assert [entry["hash"] for entry in read_ledger(ledger)] == [first["hash"], second["hash"]]


@pytest.mark.parametrize("change", ["facts", "run", "number", "hash", "signature"])
def test_whatever_is_changed_is_signed_by_nobody(change, clients, tmp_path):
    root, public = clients["a"]
    line = signed_line(root, tmp_path / "ledger.jsonl")
    values, entry = dict(line["receipt"]), dict(ENTRY)
    changed = {
        "run": "0123456789ab/4",
        "number": 1,
        "hash": "0" * 64,
        "signature": values["signature"][:-2] + "00",
    }
    if change == "facts":
        entry["wire_bytes"] += 1
    else:
        values[change] = changed[change]
    assert not verify_receipt(public, comparable_fields(entry), Receipt(**values))


def test_one_client_that_answers_as_another_is_named(clients, tmp_path):
    known = ClientRegistry({name: key for name, (_, key) in clients.items()}, tmp_path)
    line = signed_line(clients["b"][0], tmp_path / "ledger.jsonl")
    receipt = Receipt(**line["receipt"])
    known.verify("b", comparable_fields(ENTRY), receipt, RUN)
    for client in ("a", "../b"):
        with pytest.raises(ReleaseError, match="signer='b'"):
            known.verify(client, comparable_fields(ENTRY), receipt, RUN)
    with pytest.raises(ReleaseError, match=r"receipt\.run"):
        known.verify("b", comparable_fields(ENTRY), receipt, "0123456789ab/4")
    stranger = ClientRegistry({"a": known.keys["a"]}, tmp_path)
    with pytest.raises(ReleaseError, match="nobody"):
        stranger.verify("a", comparable_fields(ENTRY), receipt, RUN)


def test_the_newest_receipt_of_each_client_is_remembered_over_all_runs(tmp_path):
    known = ClientRegistry({}, tmp_path)
    assert known.last_receipt("a") is None
    for number in (4, 9, 7):
        receipt = Receipt(run=RUN, number=number, hash=f"{number}" * 64, signature="ab" * 50)
        known.save_receipt("a", receipt)
    assert known.last_receipt("a") == (9, "9" * 64) and known.last_receipt("b") is None
    assert [file.name for file in tmp_path.iterdir()] == ["a.json"]
