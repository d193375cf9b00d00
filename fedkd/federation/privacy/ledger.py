"""The ledger: a hash-chained audit log with one entry for every reply that a client sends.

The client writes an entry before sending, and the server writes a matching entry on receipt. Each
entry includes the hash of its predecessor, so editing, deleting or reordering lines breaks the
chain at an identifiable position. A deployed client also records its approvals and refusals.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal, NotRequired, TypedDict, cast

from annotated_types import Len
from pydantic import AfterValidator, Field, TypeAdapter

from fedkd._utils.file_access import is_file
from fedkd._utils.format_version import FORMAT_VERSION, VERSION_KEY, check_version
from fedkd._utils.json_lines import append_jsonl
from fedkd.errors import LedgerError
from fedkd.federation.privacy.accountant import PrivacyEvent, count_events
from fedkd.federation.privacy.description import describe_entry
from fedkd.federation.privacy.guarantee import PRIVACY_UNITS, get_privacy_unit
from fedkd.federation.privacy.history import JobHistory, JobScope
from fedkd.federation.privacy.upgrade import upgrade_entry
from fedkd.federation.protocol.receipts import RECEIPT, EntrySigner
from fedkd.federation.protocol.release import PrivacyCost, Release, RowRange

LEDGER_FILE = "ledger.jsonl"
CHAIN_KEYS = ("number", VERSION_KEY, "time", "previous", "hash", RECEIPT)
TRAINING_KIND = "dp_training"
DECISION_KIND = "decision"
_GENESIS_HASH = "0" * 64
INCOMPATIBLE_HINT = (
    "Read it with `fedkd ledger` from the version that wrote it. Its privacy budget is still "
    "spent: subtract it from the limits in policy.toml before a new deployment uses the same data."
)


EventValues = Annotated[
    dict[str, Any], AfterValidator(lambda values: PrivacyEvent.from_dict(values).to_dict())
]


class Totals(TypedDict):
    """Cumulative budget usage: DP events, their units of privacy, predictions and bytes sent."""

    events: list[EventValues]
    units: list[Annotated[str, Field(pattern=f"^({'|'.join(PRIVACY_UNITS)})$")] | None]
    num_samples: int
    bytes: int


class Decision(TypedDict):
    """A deployed client's decision on a job or request.

    Attributes:
        outcome: "rejected" is the operator's decision on a job, and "refused" the policy's.
        job: ID of the job, or "" if it is unknown or the decision concerns all jobs.
        by: "policy", or the name that the operator gave, which is not verified.
        user: The operating system's account that ran the operator's command, or "".
        reason: The operator's comment, or why the policy refused.
        job_sha256: Hash of the whole job, which its ID abbreviates.
        policy_sha256: Hash of the ``policy.toml`` under which the job was approved.
        scope: What an approval covers.
        message_type: Type of the refused request.
    """

    outcome: Literal["approved", "rejected", "refused", "revoked"]
    job: str
    by: str
    user: str
    reason: str
    job_sha256: NotRequired[str]
    policy_sha256: NotRequired[str]
    scope: NotRequired[JobScope]
    message_type: NotRequired[str]


class LedgerEntry(TypedDict):
    """The record of one client reply, stored as one line of a ledger file.

    The fields from ``mechanism`` to ``epsilon_spent`` mirror
    :class:`~fedkd.federation.protocol.release.PrivacyCost`.

    Attributes:
        request: Request ID assigned by the server.
        kind: Release kind, or the request kind if the reply contains no arrays.
        arrays: Shape and dtype of each array, by name.
        set: Fingerprint of the public set that a release refers to.
        row_range: Half-open range of sample indices in that set.
        payload_bytes: Size of the arrays.
        wire_bytes: Size of the serialized reply before compression, which only shrinks it.
        sha256: Hash of the content sent.
        processing: Description of the transformations applied to the values.
        run: Configuration and seed. Set by deployed clients, whose runs share one ledger.
        origin: Identifier of the noise in the release or in the teacher that produced it.
        participants: The clients with whom a deployed client agrees to mask a secure sum.
        survivors: Those for whom it agrees to unmask the sum.
        opening_totals: Usage carried over. Present only in an entry that starts a new budget.
        unverified: Whether that budget had no hashes of earlier samples to compare its own with.
        decision: Present only in a deployed client's entry for an approval or refusal.
        time: UTC time in ISO 8601. Omitted in simulations, whose ledgers are reproducible.
        receipt: A deployed client's signature. It covers ``hash`` and is not itself hashed.
    """

    client: str
    request: str
    kind: str
    arrays: dict[str, dict[str, Any]]
    metric_names: list[str]
    set: str | None
    row_range: Annotated[list[int], Len(2, 2)] | None
    payload_bytes: int
    wire_bytes: int
    sha256: str
    processing: str
    mechanism: str
    parameters: dict[str, Any]
    unit: str | None
    delta: float | None
    event: EventValues | None
    epsilon_spent: float | None
    description: str
    run: NotRequired[str]
    origin: NotRequired[str]
    participants: NotRequired[list[str]]
    survivors: NotRequired[list[str]]
    opening_totals: NotRequired[Totals]
    unverified: NotRequired[bool]
    decision: NotRequired[Decision]
    number: NotRequired[int]
    time: NotRequired[str]
    format_version: NotRequired[int]
    previous: NotRequired[str]
    hash: NotRequired[str]
    receipt: NotRequired[dict[str, Any]]


_ENTRY = TypeAdapter(LedgerEntry)


def release_entry(client: str, request: str, release: Release, size: int) -> LedgerEntry:
    """Build the ledger entry for a release whose serialized reply is ``size`` bytes long.

    Args:
        client: Name of the client.
        request: ID of the request.
        release: The release as sent, with its privacy cost.
        size: Size of the serialized reply in bytes.
    """
    arrays = {
        name: {"shape": list(array.shape), "dtype": array.dtype.name}
        for name, array in release.arrays.items()
    }
    entry = _exact_entry(client, request, release.kind, [], b"")
    return _with_description(
        {**entry, **release.privacy_cost.to_dict(), "processing": release.mechanism}
        | {"arrays": arrays, "set": release.transfer_id, "row_range": list(release.row_range)}
        | {"payload_bytes": release.payload_bytes, "wire_bytes": size}
        | {"sha256": hash_release(release)},
        release.reveals,
    )


def metrics_entry(
    client: str, request: str, kind: str, names: list[str], content: bytes
) -> LedgerEntry:
    """Build the ledger entry for a metrics reply, which has no noise and no privacy guarantee.

    Args:
        client: Name of the client.
        request: ID of the request.
        kind: Kind of the request.
        names: Names of the reply's fields.
        content: The serialized reply.
    """
    return _with_description(_exact_entry(client, request, kind, names, content))


def _exact_entry(
    client: str, request: str, kind: str, names: list[str], content: bytes
) -> dict[str, Any]:
    return {
        "client": client,
        "request": request,
        "kind": kind,
        "arrays": {},
        "metric_names": names,
        "set": None,
        "row_range": None,
        "payload_bytes": 0,
        "wire_bytes": len(content),
        "sha256": hashlib.sha256(content).hexdigest(),
        "processing": "exact",
        **PrivacyCost().to_dict(),
    }


def training_entry(client: str, origin: str, cost: PrivacyCost) -> LedgerEntry:
    """Build the entry that charges a DP training at its start. Only the client's ledger has it."""
    entry = metrics_entry(client, f"training/{origin}", TRAINING_KIND, [], b"")
    text = f"started training with {cost.mechanism}; spends privacy budget, and sends nothing"
    return cast("LedgerEntry", {**entry, **cost.to_dict(), "description": text})


def new_budget_entry(client: str, reason: str, totals: Totals, number: int) -> LedgerEntry:
    """Build the ledger entry that starts a new privacy budget with ``totals`` already spent.

    Args:
        client: Name of the client.
        reason: The operator's explanation, for the ledger.
        totals: Usage that carries over.
        number: Number of the entry, which may skip lost ones.
    """
    entry = metrics_entry(client, f"budget/{number}", "budget", [], b"")
    text = {"processing": reason, "description": f"new privacy budget: {reason}"}
    opening = {"run": "", "opening_totals": totals, "number": number}
    return cast("LedgerEntry", {**entry, **text, **opening})


def _with_description(entry: dict[str, Any], reveals: str = "") -> LedgerEntry:
    return cast("LedgerEntry", entry | {"description": describe_entry(entry, reveals)})


def hash_release(release: Release) -> str:
    """Return the SHA-256 hash of a release's array names and contents, sorted by name."""
    digest = hashlib.sha256()
    for name, array in sorted(release.arrays.items()):
        digest.update(f"{name}\0".encode())
        digest.update(array.ravel().data)
    return digest.hexdigest()


def comparable_fields(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of an entry that must match between the client and server ledgers."""
    excluded = (*CHAIN_KEYS, "run", "origin", "participants", "survivors", "description")
    return {key: value for key, value in entry.items() if key not in excluded}


def entry_key(entry: Mapping[str, Any]) -> tuple[str, str, str]:
    """Return the client, request ID and content hash that identify a reply in both ledgers."""
    return str(entry["client"]), str(entry["request"]), str(entry["sha256"])


@dataclass
class Ledger:
    """An incrementally read ledger file with running totals.

    Attributes:
        path: Ledger file, which need not exist yet.
        spent: Number of occurrences of each privacy event. Keys have ``count=1``.
        samples_released: Number of samples released, counting identical releases once.
        bytes_sent: Total size of the serialized replies before compression.
        chunks: First entry for each released sample range, by run, release kind and public set.
            The run is None except in a deployed client's ledger.
        hashes: Hash of each entry, by entry number.
        units: Privacy units of the entries; see :mod:`fedkd.federation.privacy.guarantee`.
        budget_start: Number of the entry that started the current budget.
        accounted: Pairs of privacy event (with ``count=1``) and noise origin already charged.
        decisions: The entries for approvals and refusals, oldest first.
        history: The jobs that a deployed client has approved and answered.
    """

    path: Path
    spent: Counter[PrivacyEvent] = field(default_factory=Counter)
    samples_released: int = 0
    bytes_sent: int = 0
    chunks: dict[tuple[str | None, str, str], dict[RowRange, LedgerEntry]] = field(
        default_factory=dict
    )
    hashes: dict[int, str] = field(default_factory=dict)
    units: set[str | None] = field(default_factory=set)
    budget_start: int = 0
    accounted: set[tuple[PrivacyEvent, str | None]] = field(default_factory=set)
    decisions: list[LedgerEntry] = field(default_factory=list)
    history: JobHistory = field(default_factory=JobHistory)
    _entries: dict[Hashable, LedgerEntry] = field(default_factory=dict)
    _releases: set[Hashable] = field(default_factory=set)
    _offset: int = 0
    _inode: int = 0
    _hasher: Any = field(default_factory=hashlib.sha256, compare=False)  # up to the offset

    @property
    def head(self) -> tuple[int, str]:
        """Number and hash of the latest entry, or -1 and the genesis hash for an empty ledger."""
        return next(reversed(self.hashes.items()), (-1, _GENESIS_HASH))

    def refresh(self) -> Ledger:
        """Read newly appended entries, raising :class:`LedgerError` if the hash chain is broken."""
        stat = self.path.stat() if is_file(self.path) else None
        size, inode = (stat.st_size, stat.st_ino) if stat else (0, 0)
        if size < self._offset or (inode != self._inode and not self._has_same_prefix()):
            vars(self).update(vars(Ledger(self.path)))  # The file was replaced, so start over.
        self._inode = inode
        if size > self._offset:
            for entry, line in _read(self.path, self._offset, *self.head):
                self._add(entry)
                self._offset += len(line)
                self._hasher.update(line)
        return self

    def _has_same_prefix(self) -> bool:
        """Whether the file still begins with the bytes that were verified.

        Ray replaces it by a longer copy after each request on another node. Hashing those bytes is
        far cheaper than parsing and verifying their entries again.
        """
        if not self._offset:
            return True
        with self.path.open("rb") as file:
            return bool(hashlib.sha256(file.read(self._offset)).digest() == self._hasher.digest())

    @property
    def totals(self) -> Totals:
        """Privacy events, samples and bytes counted against the current privacy budget."""
        return {
            "events": [event.to_dict() for event in self.events],
            "units": sorted(self.units, key=str),
            "num_samples": self.samples_released,
            "bytes": self.bytes_sent,
        }

    def append(self, entry: LedgerEntry, sign: EntrySigner | None = None) -> LedgerEntry:
        """Append and return a privacy ledger entry, optionally signed. Retries add nothing."""
        existing = self.refresh().find(entry)
        if existing is None:
            number, previous = self.head
            # A new-budget entry overrides the number in order to skip past lost entries.
            chained: dict[str, Any] = {"number": number + 1, VERSION_KEY: FORMAT_VERSION, **entry}
            chained["previous"] = previous
            if sign is not None or "run" in entry:
                chained["time"] = datetime.now(UTC).isoformat(timespec="seconds")
            line: dict[str, Any] = chained | {"hash": _hash(chained)}
        else:
            line = dict(existing)
        if sign is not None and RECEIPT not in line:
            line[RECEIPT] = sign(comparable_fields(line), line["number"], line["hash"])
        if existing is None:
            self._truncate_partial_line()
            append_jsonl(self.path, line)
            self.refresh()
        return cast("LedgerEntry", line)

    def find(self, entry: LedgerEntry) -> LedgerEntry | None:
        """Return the privacy ledger entry with the same request and content, if any."""
        return self._entries.get(_identity(entry))

    def has_released(self, entry: LedgerEntry) -> bool:
        """Return whether any run already sent these arrays for the same samples and DP noise."""
        return release_identity(entry) in self._releases

    @property
    def events(self) -> tuple[PrivacyEvent, ...]:
        """All privacy events charged so far, with identical events merged."""
        return tuple(replace(event, count=count) for event, count in self.spent.items())

    def _truncate_partial_line(self) -> None:
        """Remove an incomplete last line after a crash. Its reply was never sent."""
        if is_file(self.path) and self.path.stat().st_size > self._offset:
            with self.path.open("rb+") as file:
                file.seek(self._offset)
                rest = file.read()
                if rest and not rest.endswith(b"\n"):
                    file.truncate(self._offset + rest.rfind(b"\n") + 1)

    def _add(self, stored: LedgerEntry) -> None:
        entry = _upgraded(stored)
        self.history.add(entry, follows_gap=entry["number"] > self.head[0] + 1)
        self._entries[_identity(entry)] = stored  # A retry sends its signature again.
        self.hashes[entry["number"]] = entry["hash"]
        if "decision" in entry:
            self.decisions.append(entry)
        if "opening_totals" in entry:
            self.budget_start, totals = entry["number"], entry["opening_totals"]
            self.spent = count_events(map(PrivacyEvent.from_dict, totals["events"]))
            self.units = set(totals["units"])
            self.samples_released, self.bytes_sent = totals["num_samples"], totals["bytes"]
        self.bytes_sent += entry["wire_bytes"]
        self.units.add(get_privacy_unit(entry))
        if entry["event"] is not None:
            events = count_events([PrivacyEvent.from_dict(entry["event"])])
            self.spent += events
            self.accounted |= {(event, entry.get("origin")) for event in events}
        if entry["row_range"] is not None:
            row_range = (entry["row_range"][0], entry["row_range"][1])
            self.samples_released += 0 if self.has_released(entry) else row_range[1] - row_range[0]
            self._releases.add(release_identity(entry))
            public_set = (entry.get("run"), entry["kind"], str(entry["set"]))
            self.chunks.setdefault(public_set, {}).setdefault(row_range, entry)


def get_ledger_path(folder: Path) -> Path:
    """Return a client's ledger path. In a deployment, all runs share a ledger two levels up."""
    local = folder / LEDGER_FILE
    shared = folder.resolve().parent.parent / LEDGER_FILE
    simulated = folder.resolve().parent.name == "clients"
    return local if simulated or is_file(local) or not is_file(shared) else shared


@cache
def open_ledger(path: Path) -> Ledger:
    """Return the process-wide :class:`Ledger` instance for a path."""
    return Ledger(path)


def read_ledger(path: Path) -> list[LedgerEntry]:
    """Read all entries of a ledger, raising :class:`LedgerError` if the hash chain is broken."""
    return list(map(_upgraded, read_as_written(path)))


def read_as_written(path: Path) -> list[LedgerEntry]:
    """Like :func:`read_ledger`, but without :func:`upgrade_entry`, for checking signatures."""
    return [entry for entry, _ in _read(path, 0, -1, _GENESIS_HASH)]


def iter_entries(path: Path) -> Iterator[LedgerEntry]:
    """Yield the well-formed entries of a ledger without verifying the hash chain."""
    with path.open("rb") as file:
        yield from map(_upgraded, filter(None, map(_parse, file)))


def _upgraded(entry: LedgerEntry) -> LedgerEntry:
    return cast("LedgerEntry", upgrade_entry(entry))


def _read(
    path: Path, offset: int, number: int, previous: str
) -> Iterator[tuple[LedgerEntry, bytes]]:
    """Yield verified entries from byte ``offset`` on, each with its line."""
    if not is_file(path):
        return
    with path.open("rb") as file:
        file.seek(offset)
        for line in file:
            if not line.endswith(b"\n"):
                return
            entry = _parse(line)
            if entry is None or not _follows(entry, number, previous):
                reply = f" ({entry['request']!r} from {entry['client']!r})" if entry else ""
                raise LedgerError(
                    f"The hash chain of {path.name} is broken at entry $value{reply}.",
                    code="broken_chain",
                    value=number + 1,
                    hint="The file was modified. Consult the matching client or server ledger.",
                )
            number = entry["number"]
            previous = entry["hash"]
            yield entry, line


def _parse(line: bytes) -> LedgerEntry | None:
    """Parse a line, or return None if it is corrupt; refuse an incompatible format version."""
    try:
        value = json.loads(line)
        if isinstance(value, dict) and "hash" in value:  # Anything else is corrupt, not old.
            check_version(value.get(VERSION_KEY), LEDGER_FILE, LedgerError, INCOMPATIBLE_HINT)
        _ENTRY.validate_python(value)
        json.dumps(value, ensure_ascii=False).encode()  # Reject unpaired Unicode surrogates.
    except ValueError, RecursionError:
        return None
    return cast("LedgerEntry", value)


def _follows(entry: LedgerEntry, number: int, previous: str) -> bool:
    """Return whether an entry has a valid hash and links to the given predecessor."""
    body = {key: value for key, value in entry.items() if key not in ("hash", RECEIPT)}
    gap = entry.get("number", -1) - number
    is_next = gap == 1 or (gap > 1 and "opening_totals" in entry)
    return is_next and entry.get("previous") == previous and entry.get("hash") == _hash(body)


def _identity(entry: LedgerEntry) -> Hashable:
    # Retries are recorded once. Include the samples, since hard labels of two chunks can be equal.
    chunk = entry["kind"], entry["set"], tuple(entry["row_range"] or ())
    return entry.get("run"), entry.get("origin"), chunk, *entry_key(entry)


def release_identity(entry: LedgerEntry) -> Hashable:
    """Identify a release. Repeating the same noise on the same values reveals nothing new."""
    row_range = tuple(entry["row_range"] or ())
    return entry["kind"], entry["set"], row_range, entry["sha256"], entry.get("origin")


def _hash(body: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()
