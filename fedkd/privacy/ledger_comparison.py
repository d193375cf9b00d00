"""Both sides' ledgers of a run side by side: totals and differences."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from fedkd._utils.files import read_jsonl
from fedkd.errors import LedgerError, expected
from fedkd.privacy.budget import SPENT_FILE
from fedkd.privacy.description import mechanism_label
from fedkd.privacy.guarantee import Guarantee, compose_guarantee, guarantees_by_client
from fedkd.privacy.ledger import (
    LEDGER_FILE,
    LedgerEntry,
    comparable_fields,
    entry_key,
    get_ledger_path,
    read_ledger,
)
from fedkd.protocol.receipts import RECEIPT, Receipt, verify_receipt
from fedkd.run_directory import run_name

_MAX_SHOWN = 12


@dataclass(frozen=True)
class ClientTotals:
    """What left one client.

    Attributes:
        client: its name.
        num_replies: releases and replies of figures.
        num_releases: those that answer for rows.
        num_samples: rows answered, each once for every kind of release.
        wire_bytes: bytes of all replies.
        mechanism: what was done to the releases; several names where that changed.
        metric_names: names of what was sent exactly.
        guarantee: what holds for all of it, and for what the client's other runs let out where its
            own ledger is here.
        partial_guarantee: what holds for the releases that have any guarantee.
    """

    client: str
    num_replies: int
    num_releases: int
    num_samples: int
    wire_bytes: int
    mechanism: str
    metric_names: tuple[str, ...]
    guarantee: Guarantee
    partial_guarantee: Guarantee


@dataclass(frozen=True)
class LedgerComparison:
    """The ledgers of one seed's run.

    Attributes:
        sides: whose ledgers there are: ``server``, ``clients`` or both.
        totals: what left each client.
        entries: the clients' entries, and the server's for each client whose ledger is not here.
        absent: the clients of which only the server's entries are here.
        lost: replies that left a client and never arrived or were rejected, as an event explains.
        differences: a line for every other difference.
    """

    sides: tuple[str, ...]
    totals: tuple[ClientTotals, ...]
    entries: tuple[LedgerEntry, ...]
    absent: tuple[str, ...]
    lost: int
    differences: tuple[str, ...]


def compare_ledgers(run: Path, extra_paths: Sequence[Path] = ()) -> LedgerComparison:
    """Check the chains of all ledgers of a run and set both sides against each other.

    Args:
        run: a seed's folder, or a client's own, for this run or for all.
        extra_paths: further clients' ledger files, or their folders. Of a ledger that several runs share,
            what left in this one counts. The other clients' entries are compared with nothing.

    Raises:
        LedgerError: there is no ledger, one of ``extra_paths`` is empty, or a chain is broken.
    """
    of_all_runs = (run / SPENT_FILE).is_file()
    is_client = of_all_runs or (run / "client.json").is_file()
    files = (
        [get_ledger_path(run)] if is_client else sorted((run / "clients").glob(f"*/{LEDGER_FILE}"))
    )
    simulated = bool(files)
    name = run_name(run)
    lines = [line for file in files for line in read_ledger(file)]
    lines += [line for path in extra_paths for line in _read_named(path)]
    clients = [line for line in lines if of_all_runs or line.get("run", name) == name]
    server = [] if is_client else read_ledger(run / LEDGER_FILE)
    sides = (("server", server), ("clients", clients))
    names = tuple(name for name, entries in sides if entries)
    if not names:
        raise LedgerError(
            expected(
                "run", str(run), f"hold a {LEDGER_FILE} with entries", "the folder of one seed"
            )
        )
    # Of real machines a client's ledger is here only where somebody has brought it.
    here = {line["client"] for line in (server if simulated else lines)}
    alone = [entry for entry in server if entry["client"] not in here]
    both = [entry for entry in server if entry["client"] in here]
    lost, differences = _differences(run, both, clients) if server and lines else (0, ())
    entries = [*clients, *alone] if clients else server
    by_client: dict[str, list[LedgerEntry]] = {}
    for entry in (*clients, *server):
        by_client.setdefault(entry["client"], [])
    for entry in entries:
        by_client[entry["client"]].append(entry)
    promises = guarantees_by_client([*lines, *alone] or server)  # of a client's other runs too
    totals = tuple(
        _total(client, client_entries, promises.get(client, Guarantee()))
        for client, client_entries in by_client.items()
    )
    absent = tuple(dict.fromkeys(entry["client"] for entry in alone))
    return LedgerComparison(names, totals, tuple(entries), absent, lost, differences)


def _read_named(path: Path) -> list[LedgerEntry]:
    """Return the lines of a ledger that somebody has named; raises :class:`LedgerError`."""
    lines = read_ledger(get_ledger_path(path) if path.is_dir() else path)
    if not lines:
        remedy = f"the client's folder state, or the {LEDGER_FILE} in it"
        raise LedgerError(expected("--client", str(path), "be a ledger with entries", remedy))
    return lines


def check_ledgers_match(comparison: LedgerComparison) -> None:
    """Raise :class:`LedgerError` naming the differences where the sides do not agree."""
    differences = comparison.differences
    if differences:
        more = len(differences) - _MAX_SHOWN
        lines = [*differences[:_MAX_SHOWN], *([f"… and {more} more"] if more > 0 else [])]
        raise LedgerError("\n  ".join(("the two sides' ledgers differ:", *lines)))


def check_signatures(ledger: Path, keys: Path) -> tuple[int, int]:
    """Return how many lines of a ledger their clients have signed, and how many bear no signature.

    Args:
        ledger: the file, of the server or of a client.
        keys: folder with the clients' public keys, ``NAME.pub``.
    Raises:
        LedgerError: a line is not what its client has signed.
        DeployError: a key is missing.
    """
    lines = read_ledger(ledger)
    signed = [line for line in lines if RECEIPT in line]
    for line in signed:
        if not _is_as_signed(line, keys / f"{line['client']}.pub"):
            raise LedgerError(
                f"Expected line {line['number']} of {ledger.name} ({_name(line)}) to be what its "
                "client has signed. Try the other side's ledger: this one was changed."
            )
    return len(signed), len(lines) - len(signed)


def _is_as_signed(line: LedgerEntry, key: Path) -> bool:
    try:
        receipt = Receipt.model_validate(line["receipt"])
    except ValidationError:
        return False
    # The client's own line also stands where it stood when it was signed.
    is_in_place = (receipt.number, receipt.hash) == (line["number"], line["hash"])
    return (is_in_place or "run" not in line) and verify_receipt(
        key, comparable_fields(line), receipt
    )


def _differences(
    run: Path, server: Sequence[LedgerEntry], clients: Sequence[LedgerEntry]
) -> tuple[int, tuple[str, ...]]:
    """Return how many replies were lost on the way, and a line for every other difference."""
    failed = {
        str(event.get("request"))
        for event in read_jsonl(run / "events.jsonl")
        if event.get("event") == "unusable reply"
    }
    client_entries = {entry_key(entry): entry for entry in clients}
    server_entries = {entry_key(entry): entry for entry in server}
    lines, lost = [], 0
    for key, entry in server_entries.items():
        if key not in client_entries:
            lines.append(f"{_name(entry)}: the server has what its client never recorded")
        elif comparable_fields(client_entries[key]) != comparable_fields(entry):
            client_facts, server_facts = (
                comparable_fields(client_entries[key]),
                comparable_fields(entry),
            )
            names = [name for name in server_facts if server_facts[name] != client_facts.get(name)]
            lines.append(f"{_name(entry)}: the sides differ in {', '.join(names)}")
    finished = (run / "DONE").is_file()
    for key, entry in client_entries.items():
        if key in server_entries:
            continue
        if not finished or entry["request"] in failed:
            lost += 1
        else:
            lines.append(f"{_name(entry)}: left the client, and the server has no entry")
    return lost, tuple(lines)


def _total(client: str, entries: Sequence[LedgerEntry], guarantee: Guarantee) -> ClientTotals:
    blocks = {
        (e["kind"], e["set"], tuple(e["row_range"])) for e in entries if e["row_range"] is not None
    }
    releases = [entry for entry in entries if entry["row_range"] is not None]
    covered = [entry for entry in releases if entry["epsilon_rdp"] is not None]
    return ClientTotals(
        client=client,
        num_replies=len(entries),
        num_releases=len(releases),
        num_samples=sum(stop - start for _, _, (start, stop) in blocks),
        wire_bytes=sum(entry["wire_bytes"] for entry in entries),
        mechanism=", ".join(map(mechanism_label, dict.fromkeys(e["mechanism"] for e in releases)))
        or "none",
        metric_names=tuple(sorted({name for entry in entries for name in entry["metric_names"]})),
        guarantee=guarantee,
        partial_guarantee=compose_guarantee(covered),
    )


def _name(entry: LedgerEntry) -> str:
    return f"{entry['client']}, {entry['request']}"
