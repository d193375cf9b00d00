"""Receipts: who signed a reply is known to whoever has the public keys, and nobody else can."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd._flower.serde import decode_content, encode_content
from fedkd.deploy.certificates import make_node_key
from fedkd.errors import ReleaseError
from fedkd.privacy.ledger import facts, figures_entry, open_ledger, read_ledger
from fedkd.protocol.messages import metrics_content
from fedkd.protocol.receipts import (
    KnownParties,
    Receipt,
    attach_receipt,
    detach_receipt,
    has_signed,
    receipt_signer,
)

RUN = "0123456789ab/3"
ENTRY = figures_entry("a", "train/a", "train", ["rows"], b"content")


@pytest.fixture(scope="module")
def parties(tmp_path_factory: pytest.TempPathFactory) -> dict[str, tuple[Path, Path]]:
    """The root of every party's state, beside its node key, and the file of its public key."""
    base = tmp_path_factory.mktemp("parties")
    keys = {}
    for name in "ab":
        (base / name / "state").mkdir(parents=True)
        public = base / f"{name}.pub"
        public.write_bytes(make_node_key(base / name / "node.key", name))
        keys[name] = (base / name / "state", public)
    return keys


def signed_line(root: Path, ledger: Path) -> dict:
    return dict(open_ledger(ledger).append(ENTRY, receipt_signer(root / RUN, root)))


def test_a_receipt_crosses_beside_the_content_and_leaves_it_as_it_was(parties, tmp_path):
    root, public = parties["a"]
    line = signed_line(root, tmp_path / "ledger.jsonl")
    content = metrics_content({"rows": 3})
    honest = encode_content(content)
    attach_receipt(content, line)
    received = decode_content(encode_content(content))
    receipt = detach_receipt(received)
    assert encode_content(received) == honest
    assert (receipt.run, receipt.number, receipt.hash) == (RUN, 0, line["hash"])
    assert has_signed(public, facts(ENTRY), receipt)
    with pytest.raises(ReleaseError, match="receipt"):
        detach_receipt(received)


def test_a_line_is_signed_once_and_its_chain_holds_with_and_without(parties, tmp_path):
    root, _ = parties["a"]
    ledger = tmp_path / "ledger.jsonl"
    first = signed_line(root, ledger)
    assert signed_line(root, ledger) == first
    second = open_ledger(ledger).append(figures_entry("a", "other", "train", [], b""))
    assert "receipt" not in second and second["previous"] == first["hash"]
    assert [entry["hash"] for entry in read_ledger(ledger)] == [first["hash"], second["hash"]]


@pytest.mark.parametrize("change", ["facts", "run", "number", "hash", "signature"])
def test_whatever_is_changed_is_signed_by_nobody(change, parties, tmp_path):
    root, public = parties["a"]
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
    assert not has_signed(public, facts(entry), Receipt(**values))


def test_one_party_that_answers_as_another_is_named(parties, tmp_path):
    known = KnownParties({name: key for name, (_, key) in parties.items()}, tmp_path)
    line = signed_line(parties["b"][0], tmp_path / "ledger.jsonl")
    receipt = Receipt(**line["receipt"])
    known.check("b", facts(ENTRY), receipt, RUN)
    for party in ("a", "../b"):
        with pytest.raises(ReleaseError, match="signer='b'"):
            known.check(party, facts(ENTRY), receipt, RUN)
    with pytest.raises(ReleaseError, match=r"receipt\.run"):
        known.check("b", facts(ENTRY), receipt, "0123456789ab/4")
    stranger = KnownParties({"a": known.keys["a"]}, tmp_path)
    with pytest.raises(ReleaseError, match="nobody"):
        stranger.check("a", facts(ENTRY), receipt, RUN)


def test_the_newest_receipt_of_each_party_is_remembered_over_all_runs(tmp_path):
    known = KnownParties({}, tmp_path)
    assert known.last("a") is None
    for number in (4, 9, 7):
        receipt = Receipt(run=RUN, number=number, hash=f"{number}" * 64, signature="ab" * 50)
        known.remember("a", receipt)
    assert known.last("a") == (9, "9" * 64) and known.last("b") is None
    assert [file.name for file in tmp_path.iterdir()] == ["a.json"]
