"""Both sides' ledgers of a run side by side: totals and differences."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from fedkd.errors import LedgerError, expected
from fedkd.files import read_json_lines
from fedkd.privacy.budget import SPENT
from fedkd.privacy.description import mechanism_label
from fedkd.privacy.guarantee import Guarantee, promised, promised_by_party
from fedkd.privacy.ledger import FILE, LedgerEntry, entry_key, facts, ledger_of, read_ledger
from fedkd.protocol.receipts import RECEIPT, Receipt, has_signed
from fedkd.run_folder import run_name

_MOST_SHOWN = 12


@dataclass(frozen=True)
class PartyTotals:
    """What left one party.

    Attributes:
        party: its name.
        replies: releases and replies of figures.
        releases: those that answer for rows.
        rows: rows answered, each once for every kind of release.
        wire_bytes: bytes of all replies.
        mechanism: what was done to the releases; several names where that changed.
        figures: names of what was sent exactly.
        guarantee: what holds for all of it, and for what the party's other runs let out where its
            own ledger is here.
        partial: what holds for the releases that have any guarantee.
    """

    party: str
    replies: int
    releases: int
    rows: int
    wire_bytes: int
    mechanism: str
    figures: tuple[str, ...]
    guarantee: Guarantee
    partial: Guarantee


@dataclass(frozen=True)
class LedgerComparison:
    """The ledgers of one seed's run.

    Attributes:
        sides: whose ledgers there are: ``server``, ``parties`` or both.
        totals: what left each party.
        entries: the parties' entries, and the server's for each party whose ledger is not here.
        absent: the parties of which only the server's entries are here.
        lost: replies that left a party and never arrived or were rejected, as an event explains.
        differences: a line for every other difference.
    """

    sides: tuple[str, ...]
    totals: tuple[PartyTotals, ...]
    entries: tuple[LedgerEntry, ...]
    absent: tuple[str, ...]
    lost: int
    differences: tuple[str, ...]


def compare_ledgers(run: Path, more: Sequence[Path] = ()) -> LedgerComparison:
    """Check the chains of all ledgers of a run and set both sides against each other.

    Args:
        run: a seed's folder, or a party's own, for this run or for all.
        more: further parties' ledger files, or their folders. Of a ledger that several runs share,
            what left in this one counts. The other parties' entries are compared with nothing.

    Raises:
        LedgerError: there is no ledger, one of ``more`` is empty, or a chain is broken.
    """
    of_all_runs = (run / SPENT).is_file()
    is_party = of_all_runs or (run / "party.json").is_file()
    files = [ledger_of(run)] if is_party else sorted((run / "parties").glob(f"*/{FILE}"))
    simulated = bool(files)
    name = run_name(run)
    lines = [line for file in files for line in read_ledger(file)]
    lines += [line for path in more for line in _read_named(path)]
    parties = [line for line in lines if of_all_runs or line.get("run", name) == name]
    server = [] if is_party else read_ledger(run / FILE)
    sides = (("server", server), ("parties", parties))
    names = tuple(name for name, entries in sides if entries)
    if not names:
        raise LedgerError(
            expected("run", str(run), f"hold a {FILE} with entries", "the folder of one seed")
        )
    # Of real machines a party's ledger is here only where somebody has brought it.
    here = {line["party"] for line in (server if simulated else lines)}
    alone = [entry for entry in server if entry["party"] not in here]
    both = [entry for entry in server if entry["party"] in here]
    lost, differences = _differences(run, both, parties) if server and lines else (0, ())
    entries = [*parties, *alone] if parties else server
    by_party: dict[str, list[LedgerEntry]] = {}
    for entry in (*parties, *server):
        by_party.setdefault(entry["party"], [])
    for entry in entries:
        by_party[entry["party"]].append(entry)
    promises = promised_by_party([*lines, *alone] or server)  # of a party's other runs too
    totals = tuple(
        _total(party, party_entries, promises.get(party, Guarantee()))
        for party, party_entries in by_party.items()
    )
    absent = tuple(dict.fromkeys(entry["party"] for entry in alone))
    return LedgerComparison(names, totals, tuple(entries), absent, lost, differences)


def _read_named(path: Path) -> list[LedgerEntry]:
    """Return the lines of a ledger that somebody has named; raises :class:`LedgerError`."""
    lines = read_ledger(ledger_of(path) if path.is_dir() else path)
    if not lines:
        remedy = f"the party's folder state, or the {FILE} in it"
        raise LedgerError(expected("--party", str(path), "be a ledger with entries", remedy))
    return lines


def check_agreement(comparison: LedgerComparison) -> None:
    """Raise :class:`LedgerError` naming the differences where the sides do not agree."""
    differences = comparison.differences
    if differences:
        more = len(differences) - _MOST_SHOWN
        lines = [*differences[:_MOST_SHOWN], *([f"… and {more} more"] if more > 0 else [])]
        raise LedgerError("\n  ".join(("the two sides' ledgers differ:", *lines)))


def check_signatures(ledger: Path, keys: Path) -> tuple[int, int]:
    """Return how many lines of a ledger their parties have signed, and how many bear no signature.

    Args:
        ledger: the file, of the server or of a party.
        keys: folder with the parties' public keys, ``NAME.pub``.
    Raises:
        LedgerError: a line is not what its party has signed.
        DeployError: a key is missing.
    """
    lines = read_ledger(ledger)
    signed = [line for line in lines if RECEIPT in line]
    for line in signed:
        if not _is_as_signed(line, keys / f"{line['party']}.pub"):
            raise LedgerError(
                f"Expected line {line['number']} of {ledger.name} ({_name(line)}) to be what its "
                "party has signed. Try the other side's ledger: this one was changed."
            )
    return len(signed), len(lines) - len(signed)


def _is_as_signed(line: LedgerEntry, key: Path) -> bool:
    try:
        receipt = Receipt.model_validate(line["receipt"])
    except ValidationError:
        return False
    # The party's own line also stands where it stood when it was signed.
    is_in_place = (receipt.number, receipt.hash) == (line["number"], line["hash"])
    return (is_in_place or "run" not in line) and has_signed(key, facts(line), receipt)


def _differences(
    run: Path, server: Sequence[LedgerEntry], parties: Sequence[LedgerEntry]
) -> tuple[int, tuple[str, ...]]:
    """Return how many replies were lost on the way, and a line for every other difference."""
    failed = {
        str(event.get("request"))
        for event in read_json_lines(run / "events.jsonl")
        if event.get("event") == "unusable reply"
    }
    party_entries = {entry_key(entry): entry for entry in parties}
    server_entries = {entry_key(entry): entry for entry in server}
    lines, lost = [], 0
    for key, entry in server_entries.items():
        if key not in party_entries:
            lines.append(f"{_name(entry)}: the server has what its party never recorded")
        elif facts(party_entries[key]) != facts(entry):
            party_facts, server_facts = facts(party_entries[key]), facts(entry)
            names = [name for name in server_facts if server_facts[name] != party_facts.get(name)]
            lines.append(f"{_name(entry)}: the sides differ in {', '.join(names)}")
    finished = (run / "DONE").is_file()
    for key, entry in party_entries.items():
        if key in server_entries:
            continue
        if not finished or entry["request"] in failed:
            lost += 1
        else:
            lines.append(f"{_name(entry)}: left the party, and the server has no entry")
    return lost, tuple(lines)


def _total(party: str, entries: Sequence[LedgerEntry], guarantee: Guarantee) -> PartyTotals:
    blocks = {(e["kind"], e["set"], tuple(e["rows"])) for e in entries if e["rows"] is not None}
    releases = [entry for entry in entries if entry["rows"] is not None]
    covered = [entry for entry in releases if entry["epsilon_rdp"] is not None]
    return PartyTotals(
        party=party,
        replies=len(entries),
        releases=len(releases),
        rows=sum(stop - start for _, _, (start, stop) in blocks),
        wire_bytes=sum(entry["wire_bytes"] for entry in entries),
        mechanism=", ".join(map(mechanism_label, dict.fromkeys(e["mechanism"] for e in releases)))
        or "none",
        figures=tuple(sorted({name for entry in entries for name in entry["figures"]})),
        guarantee=guarantee,
        partial=promised(covered),
    )


def _name(entry: LedgerEntry) -> str:
    return f"{entry['party']}, {entry['request']}"
