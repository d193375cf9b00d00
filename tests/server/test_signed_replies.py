"""On real machines each reply is signed: nobody answers for another, and nobody is shut out."""

from __future__ import annotations

from pathlib import Path

import pytest
from flwr.app import RecordDict

from fedkd._flower.serde import encode_content
from fedkd.deploy.certificates import make_node_key
from fedkd.errors import LedgerError, QuorumError
from fedkd.files import read_json_lines, write_json
from fedkd.privacy.ledger import CHAIN, Ledger, facts, figures_entry, open_ledger
from fedkd.privacy.ledger_comparison import check_signatures
from fedkd.protocol.messages import description_content, figure_names, metrics_content
from fedkd.protocol.receipts import attach_receipt, read_known_parties, receipt_signer
from fedkd.run_folder import RunFolder, run_name
from server.protocol import accept_figures, describe_parties
from server.requests import Request
from tests.server.parties import PARTIES, Reply, dispatcher, reasons


@pytest.fixture
def run(tmp_path: Path) -> RunFolder:
    """The run folder of a deployment; the parties' keys and states lie in ``parties`` beside it."""
    folder = RunFolder(tmp_path / "0123456789ab" / "0")
    for name in PARTIES:
        (tmp_path / "parties" / name / "state").mkdir(parents=True)
        folder.party_key(name).parent.mkdir(parents=True, exist_ok=True)
        public = make_node_key(tmp_path / "parties" / name / "node.key", name)
        folder.party_key(name).write_bytes(public)
    parties = {name: {} for name in PARTIES}
    write_json(folder.deployment, {"parties": parties, "memory": "../../memory"})
    return folder


def signing(run: RunFolder, names: dict[str, str] | None = None, told: list | None = None) -> Reply:
    """Return parties that sign as themselves, whatever ``names`` they give."""

    def reply(party: str, fields: dict[str, object]) -> RecordDict:
        request, name = str(fields["request_id"]), (names or {}).get(party, party)
        described = request.startswith("describe")
        facts_of_party = {"party": name, "rows": 3, "label_id": "l", "teacher": "bow"}
        content = description_content(facts_of_party) if described else metrics_content({"rows": 3})
        kind, data = "describe" if described else "train", encode_content(content)
        entry = figures_entry(name, request, kind, figure_names(content), data)
        root = run.root.parents[1] / "parties" / party / "state"
        sign = receipt_signer(root / run_name(run.root), root)
        attach_receipt(content, open_ledger(root / "ledger.jsonl").append(entry, sign))
        if told is not None:
            told.append((party, request, fields.get("ledger_number")))
        return content

    return reply


def train(asker, parties=PARTIES) -> list[str]:
    requests = [Request(party, "train.teacher", f"train/{party}") for party in parties]
    return asker.ask(requests, accept_figures)


def test_what_a_party_has_signed_stands_in_the_server_s_ledger_and_comes_back(run):
    told: list = []
    asker = dispatcher(run.root, signing(run, told=told))
    assert describe_parties(asker, PARTIES, 3, "l") == dict.fromkeys(PARTIES, 3)
    assert train(asker) == list(PARTIES)
    assert told == [(party, f"describe/{n}", None) for n, party in enumerate(PARTIES)] + [
        (party, f"train/{party}", 0) for party in PARTIES
    ]
    known = read_known_parties(run)
    assert known is not None and known.last("a")[0] == 1
    for line in read_json_lines(run.root / "ledger.jsonl"):
        (own,) = (
            entry
            for entry in read_json_lines(
                run.root.parents[1] / "parties" / line["party"] / "state" / "ledger.jsonl"
            )
            if entry["request"] == line["request"]
        )
        assert own["receipt"] == line["receipt"] and facts(own) == facts(line)


def test_one_party_that_answers_as_another_is_named_and_the_other_is_heard(run):
    asker = dispatcher(run.root, signing(run, {"a": "b"}), retries=0)
    assert describe_parties(asker, PARTIES, 2, "l") == {"b": 3, "c": 3}
    assert reasons(asker) == ["rejected: Expected signer='a' to be b."]
    assert train(asker, ["b", "c"]) == ["b", "c"]


def test_replies_without_a_signature_are_no_use(run):
    def reply(party, fields):
        return description_content({"party": party, "rows": 3, "label_id": "l", "teacher": "bow"})

    asker = dispatcher(run.root, reply, retries=0)
    with pytest.raises(QuorumError, match="describe"):
        describe_parties(asker, PARTIES, 1, "l")
    assert all("receipt" in reason for reason in reasons(asker))
    assert not (run.root / "ledger.jsonl").exists()


def test_either_side_s_ledger_is_evidence_for_who_has_the_public_keys(run):
    asker = dispatcher(run.root, signing(run))
    describe_parties(asker, PARTIES, 3, "l")
    train(asker)
    keys, server = run.party_key("a").parent, run.root / "ledger.jsonl"
    own = run.root.parents[1] / "parties" / "a" / "state" / "ledger.jsonl"
    assert check_signatures(server, keys) == (6, 0) and check_signatures(own, keys) == (2, 0)
    lines = list(read_json_lines(server))
    server.unlink()
    for line in lines:  # a whole chain again, in which one reply is larger than it was
        entry = {key: value for key, value in line.items() if key not in CHAIN}
        entry["wire_bytes"] += line["request"] == "train/b"
        Ledger(server).append(entry, lambda *_, line=line: line["receipt"])
    with pytest.raises(LedgerError, match=r"\(b, train/b\) to be what its party has signed"):
        check_signatures(server, keys)
