"""Verify a run's client and server ledgers and compare them with each other."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from fedkd._utils.json_lines import read_jsonl
from fedkd.errors import LedgerError, Notice
from fedkd.federation.privacy.budget import SPENT_FILE
from fedkd.federation.privacy.description import describe_collusion, mechanism_label
from fedkd.federation.privacy.guarantee import (
    Guarantee,
    compose_guarantee,
    guarantees_by_client,
    max_unmasked_epsilon,
)
from fedkd.federation.privacy.ledger import (
    LEDGER_FILE,
    TRAINING_KIND,
    LedgerEntry,
    comparable_fields,
    entry_key,
    get_ledger_path,
    read_as_written,
    read_ledger,
    release_identity,
)
from fedkd.federation.protocol.receipts import RECEIPT, Receipt, verify_receipt
from fedkd.federation.protocol.roster import ROSTER_FILE, read_roster
from fedkd.federation.run_directory import run_name

_MAX_SHOWN = 12


@dataclass(frozen=True)
class ClientTotals:
    """Summary of everything that one client sent.

    Attributes:
        num_replies: Number of replies, including those that contain only metrics.
        num_releases: Number of replies that contain predictions or other arrays.
        num_samples: Number of samples released, as ``max_queries`` counts them.
        mechanism: Comma-separated names of the mechanisms applied.
        metric_names: Names of the metrics, which are sent without noise.
        guarantee: Overall guarantee. Includes other runs if the client's ledger is available.
        partial_guarantee: Guarantee for the DP releases only, ignoring unprotected ones.
        trust: What the guarantee assumes, if a release relies on other clients' noise.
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
    trust: str


@dataclass(frozen=True)
class LedgerComparison:
    """The result of comparing the client and server ledgers for one seed.

    Attributes:
        sides: Sides whose ledgers were found: ``server``, ``clients`` or both.
        totals: Summary for each client.
        entries: Client entries, plus the server's entries for clients in ``absent``.
        absent: Clients whose own ledger is unavailable.
        lost: Number of replies that the server lacks due to a logged failure or an unfinished run.
        differences: One message per unexplained mismatch.
        decisions: Deployed clients' entries for approvals and refusals, which the server lacks.
    """

    sides: tuple[str, ...]
    totals: tuple[ClientTotals, ...]
    entries: tuple[LedgerEntry, ...]
    absent: tuple[str, ...]
    lost: int
    differences: tuple[str, ...]
    decisions: tuple[LedgerEntry, ...] = ()


def compare_ledgers(run: Path, extra_paths: Sequence[Path] = ()) -> LedgerComparison:
    """Verify the hash chains of a run's ledgers and compare client entries with the server's.

    Args:
        run: Run directory of one seed, or a client's directory for one run or all runs.
        extra_paths: Additional client ledgers or their directories. Only this run's entries are
            compared. Clients without an available ledger are not checked.

    Raises:
        LedgerError: If no ledger is found, an extra ledger is empty, or a hash chain is broken.
    """
    all_runs = (run / SPENT_FILE).is_file()
    is_client = all_runs or (run / "client.json").is_file()
    files = [get_ledger_path(run)] if is_client else sorted(run.glob(f"clients/*/{LEDGER_FILE}"))
    name = run_name(run)
    lines = [line for file in files for line in read_ledger(file)]
    lines += [line for path in extra_paths for line in _read_extra_ledger(path)]
    replies = [line for line in lines if "decision" not in line]
    clients = [line for line in replies if all_runs or line.get("run", name) == name]
    decisions = tuple(
        line
        for line in lines
        if "decision" in line and (all_runs or line["decision"]["job"] == name.partition("/")[0])
    )
    server = [] if is_client else read_ledger(run / LEDGER_FILE)
    sides = (("server", server), ("clients", clients if server else [*clients, *decisions]))
    names = tuple(name for name, entries in sides if entries)
    if not names:
        raise LedgerError(
            f"No {LEDGER_FILE} with entries was found in $value.",
            key="run",
            value=str(run),
            hint="Pass the run directory of a single seed, or a client that has decided on a job.",
        )
    # In a deployment, client ledgers are only available if the user supplies them.
    available = {line["client"] for line in (server if files else lines)}
    server_only = [entry for entry in server if entry["client"] not in available]
    comparable = [entry for entry in server if entry["client"] in available]
    lost, differences = _differences(run, comparable, clients) if server and lines else (0, ())
    entries = [*clients, *server_only] if clients else server
    by_client: dict[str, list[LedgerEntry]] = {e["client"]: [] for e in (*clients, *server)}
    for entry in entries:
        by_client[entry["client"]].append(entry)
    guarantees = guarantees_by_client([*replies, *server_only] or server)  # Includes other runs.
    totals = tuple(_total(c, own, guarantees.get(c, Guarantee())) for c, own in by_client.items())
    absent = tuple(dict.fromkeys(entry["client"] for entry in server_only))
    return LedgerComparison(names, totals, tuple(entries), absent, lost, differences, decisions)


def _read_extra_ledger(path: Path) -> list[LedgerEntry]:
    lines = read_ledger(get_ledger_path(path) if path.is_dir() else path)
    if not lines:
        raise LedgerError(
            "$key is $value, which contains no ledger entries.",
            key="--client",
            value=str(path),
            hint=f"Pass the client's `state` directory or the {LEDGER_FILE} in it.",
        )
    return lines


def check_ledgers_match(comparison: LedgerComparison) -> None:
    """Raise a :class:`LedgerError` listing any mismatches between client and server ledgers."""
    differences = comparison.differences
    if differences:
        more = len(differences) - _MAX_SHOWN
        lines = [*differences[:_MAX_SHOWN], *([f"… and {more} more"] if more > 0 else [])]
        message = "\n  ".join(("The client and server ledgers differ:", *lines))
        raise LedgerError(message, code="ledger_mismatch")


def check_signatures(ledger: Path, keys: Path) -> tuple[int, int]:
    """Verify a ledger and count its signed and unsigned entries.

    ``keys`` is a roster, whose retired keys count too, or a directory of ``<client>.pub`` files.

    Raises:
        LedgerError: If a signature is invalid.
        DeployError: If a public key is missing.
    """
    lines = read_as_written(ledger)
    signed = [line for line in lines if RECEIPT in line]
    roster = None if keys.is_dir() and not (keys / ROSTER_FILE).exists() else read_roster(keys)
    for line in signed:
        candidates: list[Path | str] = [keys / f"{line['client']}.pub"]
        if roster is not None:
            candidates = [member.key for member in roster.members if member.name == line["client"]]
        if not any(_has_valid_signature(line, key) for key in candidates):
            raise LedgerError(
                f"Entry $value of {ledger.name} ({_name(line)}) has an invalid client signature.",
                code="invalid_signature",
                value=line["number"],
                hint="The file was modified. Consult the matching client or server ledger.",
            )
    return len(signed), len(lines) - len(signed)


def _has_valid_signature(line: LedgerEntry, key: Path | str) -> bool:
    try:
        receipt = Receipt.model_validate(line["receipt"])
    except ValidationError:
        return False
    # In a client's own ledger, the signature also fixes the entry's position in the chain.
    moved = "run" in line and (receipt.number, receipt.hash) != (line["number"], line["hash"])
    return not moved and verify_receipt(key, comparable_fields(line), receipt)


def _differences(
    run: Path, server: Sequence[LedgerEntry], clients: Sequence[LedgerEntry]
) -> tuple[int, tuple[str, ...]]:
    """Count lost replies and describe other mismatches between client and server ledgers."""
    events = read_jsonl(run / "events.jsonl")
    failed = {str(e.get("request")) for e in events if e.get("event") == "unusable reply"}
    client_entries = {entry_key(e): e for e in clients if e["kind"] != TRAINING_KIND}
    server_entries = {entry_key(entry): entry for entry in server}
    lines = []
    for key, entry in server_entries.items():
        if key not in client_entries:
            text = f"{_name(entry)}: recorded by the server but not by the client"
            lines.append(Notice(text, "missing_at_client", request=entry["request"]))
            continue
        sent = comparable_fields(client_entries[key])
        received = comparable_fields(entry)
        if sent != received:
            names = [name for name in received if received[name] != sent.get(name)]
            text = f"{_name(entry)}: the entries differ in {', '.join(names)}"
            lines.append(Notice(text, "entries_differ", request=entry["request"], fields=names))
    finished = (run / "DONE").is_file()
    missing = [entry for key, entry in client_entries.items() if key not in server_entries]
    unexplained = [entry for entry in missing if finished and entry["request"] not in failed]
    for entry in unexplained:
        text = f"{_name(entry)}: recorded by the client but not by the server"
        lines.append(Notice(text, "missing_at_server", request=entry["request"]))
    return len(missing) - len(unexplained), tuple(lines)


def _total(client: str, entries: Sequence[LedgerEntry], guarantee: Guarantee) -> ClientTotals:
    releases = [entry for entry in entries if entry["row_range"] is not None]
    ranges = {release_identity(e): e["row_range"] for e in entries if e["row_range"]}
    covered = [entry for entry in releases if entry["epsilon_spent"] is not None]
    shared = [entry for entry in entries if "num_honest" in entry["parameters"]]
    return ClientTotals(
        client=client,
        num_replies=sum(entry["kind"] != TRAINING_KIND for entry in entries),
        num_releases=len(releases),
        num_samples=sum(stop - start for start, stop in ranges.values()),
        wire_bytes=sum(entry["wire_bytes"] for entry in entries),
        mechanism=", ".join(map(mechanism_label, dict.fromkeys(e["mechanism"] for e in releases)))
        or "none",
        metric_names=tuple(sorted({name for entry in entries for name in entry["metric_names"]})),
        guarantee=guarantee,
        partial_guarantee=compose_guarantee(covered),
        trust=_describe_trust(shared[-1], entries) if shared else "",
    )


def _name(entry: LedgerEntry) -> str:
    return f"{entry['client']}, {entry['request']}"


def _describe_trust(shared: LedgerEntry, entries: Sequence[LedgerEntry]) -> str:
    """State the assumption of the last shared noise, and the total epsilon if it is wrong."""
    text = "Epsilon holds if at most {num_colluding} clients collude in a sum of {min_survivors}+."
    text = text.format_map(shared["parameters"])
    worst = max_unmasked_epsilon(entries)
    return f"{text} {describe_collusion(worst)}" if worst else text
