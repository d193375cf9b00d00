"""The ledger: one entry for every reply that leaves a client, chained so that none can be changed.

The client writes its entry before the bytes go out and the server repeats it at intake. Each entry
carries the hash of the one before it, so that a changed, dropped or exchanged line breaks the
chain at a line that can be named.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Annotated, Any, NotRequired, cast

import numpy as np
from annotated_types import Len
from pydantic import AfterValidator, Field, TypeAdapter
from typing_extensions import TypedDict  # pydantic reads no other before Python 3.12

from fedkd._utils.files import append_jsonl
from fedkd.errors import LedgerError
from fedkd.format_version import FORMAT_VERSION, VERSION_KEY, check_version
from fedkd.privacy.accountant import PrivacyEvent, count_events
from fedkd.privacy.description import describe_entry
from fedkd.privacy.guarantee import PRIVACY_UNITS, get_privacy_unit
from fedkd.protocol.receipts import RECEIPT, EntrySigner
from fedkd.protocol.release import PrivacyCost, Release, RowRange

LEDGER_FILE = "ledger.jsonl"
CHAIN_KEYS = ("number", VERSION_KEY, "previous", "hash", RECEIPT)
_BEGIN = "0" * 64
INCOMPATIBLE_HINT = (
    "`fedkd ledger` of the version that wrote it. Its privacy budget is still spent: subtract it "
    "from the limits in policy.toml before a new deployment uses the same data"
)


EventValues = Annotated[
    dict[str, Any], AfterValidator(lambda values: PrivacyEvent.from_dict(values).to_dict())
]


class Totals(TypedDict):
    """What was spent and let out in all: privacy events, rows answered, bytes of replies.

    ``units`` says whom the guarantees protected; see :mod:`fedkd.privacy.guarantee`.
    """

    events: list[EventValues]
    units: list[Annotated[str, Field(pattern=f"^({'|'.join(PRIVACY_UNITS)})$")] | None]
    num_samples: int
    bytes: int


class LedgerEntry(TypedDict):
    """One line of a ledger, in this order; ``number`` comes first, the last three at the end.

    Attributes:
        client: who sent the reply.
        request: the server's name for the question.
        kind: kind of release, or of request where the reply is figures.
        arrays: shape and dtype of every array by name.
        metric_names: names of the figures.
        set: fingerprint of the public set that a release answers for.
        row_range: the half-open block of its rows.
        payload_bytes: bytes of the arrays.
        wire_bytes: bytes of the whole reply.
        sha256: digest of what left.
        processing: what was done to the values, in words.
        epsilon_spent: running total of epsilon as the release itself tells it.
        mechanism: the next seven are those of :class:`~fedkd.protocol.release.PrivacyCost`.
        description: all of this in a sentence.
        receipt: the client's signature, on real machines; it covers the hash, and no hash covers it.
        run: configuration and seed, where a deployed client's runs share one ledger.
        origin: names the noise in a release, or in the teacher behind it, there.
        opening_totals: what a budget begins with; only the entry of no run that begins one has it.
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
    epsilon_spent: float | None
    mechanism: str
    parameters: dict[str, Any]
    unit: str | None
    delta: float | None
    event: EventValues | None
    epsilon_rdp: float | None
    epsilon_pld: float | None
    description: str
    run: NotRequired[str]
    origin: NotRequired[str]
    opening_totals: NotRequired[Totals]
    number: NotRequired[int]
    format_version: NotRequired[int]
    previous: NotRequired[str]
    hash: NotRequired[str]
    receipt: NotRequired[dict[str, Any]]


_ENTRY = TypeAdapter(LedgerEntry)


def release_entry(client: str, request: str, release: Release, size: int) -> LedgerEntry:
    """Return the entry of a release.

    Args:
        client: who sends it.
        request: the server's name for the question.
        release: with its account filled in.
        size: bytes of the whole reply on the wire.
    """
    arrays = {
        name: {"shape": list(array.shape), "dtype": array.dtype.name}
        for name, array in release.arrays.items()
    }
    return _with_words(
        {
            "client": client,
            "request": request,
            "kind": release.kind,
            "arrays": arrays,
            "metric_names": [],
            "set": release.transfer_id,
            "row_range": list(release.row_range),
            "payload_bytes": release.payload_bytes,
            "wire_bytes": size,
            "sha256": hash_release(release),
            "processing": release.mechanism,
            "epsilon_spent": release.epsilon_spent,
            **release.privacy_cost.to_dict(),
        }
    )


def metrics_entry(
    client: str, request: str, kind: str, names: list[str], content: bytes
) -> LedgerEntry:
    """Return the entry of a reply of figures, which are exact: nothing covers them.

    Args:
        client: who sends them.
        request: the server's name for the question.
        kind: kind of request.
        names: what the figures are called.
        content: what crosses the wire.
    """
    return _with_words(
        {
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
            "epsilon_spent": None,
            **PrivacyCost().to_dict(),
        }
    )


def new_budget_entry(client: str, reason: str, totals: Totals, number: int) -> LedgerEntry:
    """Return the entry with which another budget begins.

    Args:
        client: whose budget it is.
        reason: why.
        totals: what it begins with.
        number: of the entry.
    """
    entry = metrics_entry(client, f"budget/{number}", "budget", [], b"")
    plain = f"another budget begins: {reason}"
    place = {"run": "", "opening_totals": totals, "number": number}
    return cast("LedgerEntry", {**entry, "processing": reason, "description": plain, **place})


def _with_words(entry: dict[str, Any]) -> LedgerEntry:
    return cast("LedgerEntry", entry | {"description": describe_entry(entry)})


def hash_release(release: Release) -> str:
    """Return the sha256 of the arrays' names and bytes, in name order."""
    digest = hashlib.sha256()
    for name in sorted(release.arrays):
        digest.update(name.encode() + b"\0")
        digest.update(np.ascontiguousarray(release.arrays[name]).tobytes())
    return digest.hexdigest()


def comparable_fields(entry: Mapping[str, Any]) -> dict[str, Any]:
    """Return what both sides must agree on: no place in a chain, and no words of a version."""
    own = (*CHAIN_KEYS, "run", "origin", "description")
    return {key: value for key, value in entry.items() if key not in own}


def entry_key(entry: Mapping[str, Any]) -> tuple[str, str, str]:
    """Return client, request and digest: a reply is entered once for each."""
    return str(entry["client"]), str(entry["request"]), str(entry["sha256"])


@dataclass
class Ledger:
    """One side's ledger file, followed as it grows: no entry is ever read twice by a process.

    Attributes:
        path: the file, which may be still to come.
        spent: how often each privacy event has happened, its own ``count`` put to 1.
        samples_released: rows answered, the same bytes once.
        bytes_sent: bytes of all replies on the wire.
        chunks: for a run, a kind of release and a public set, the first entry of every block of
            rows answered. The run is None but in a deployed client's ledger.
        hashes: of all entries, by their numbers.
        units: whom the entries' guarantees protect; see :mod:`fedkd.privacy.guarantee`.
        budget_start: number of the entry with which the budget began; 0 for a client's first.
        accounted: privacy events, their ``count`` put to 1, with the origin of what they were spent on.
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
    _entries: dict[Hashable, LedgerEntry] = field(default_factory=dict)
    _releases: set[Hashable] = field(default_factory=set)
    _offset: int = 0
    _inode: int = 0

    @property
    def head(self) -> tuple[int, str]:
        """Number and hash of the newest entry; -1 and zeros where there is none."""
        return next(reversed(self.hashes.items()), (-1, _BEGIN))

    def refresh(self) -> Ledger:
        """Read what was written since; raises :class:`LedgerError` naming a changed entry."""
        stat = self.path.stat() if self.path.is_file() else None
        if self._offset and (
            stat is None or stat.st_size < self._offset or stat.st_ino != self._inode
        ):
            vars(self).update(vars(Ledger(self.path)))  # another file in its place
        self._inode = 0 if stat is None else stat.st_ino
        if stat is None or stat.st_size == self._offset:
            return self
        for entry, offset in _read(self.path, self._offset, *self.head):
            self._add(entry)
            self._offset = offset
        return self

    @property
    def totals(self) -> Totals:
        """What this budget has spent so far."""
        return {
            "events": [event.to_dict() for event in self.events],
            "units": sorted(self.units, key=str),
            "num_samples": self.samples_released,
            "bytes": self.bytes_sent,
        }

    def append(self, entry: LedgerEntry, sign: EntrySigner | None = None) -> LedgerEntry:
        """Chain an entry on and return its line; the old one where these bytes left before.

        ``sign`` gives the receipt that stands in the line, on real machines.
        """
        known = self.refresh().find(entry)
        if known is None:
            number, previous = self.head
            # An entry that begins a budget has its number: it counts on behind what was lost.
            chained = {
                "number": number + 1,
                VERSION_KEY: FORMAT_VERSION,
                **entry,
                "previous": previous,
            }
            line = chained | {"hash": _hash(chained)}
        else:
            line = dict(known)
        if sign is not None and RECEIPT not in line:
            line[RECEIPT] = sign(
                comparable_fields(line), int(str(line["number"])), str(line["hash"])
            )
        if known is None:
            self._cut_torn_line()
            append_jsonl(self.path, line)
            self.refresh()
        return cast("LedgerEntry", line)

    def find(self, entry: LedgerEntry) -> LedgerEntry | None:
        """Return the line of the same bytes for the same request, if they have left already."""
        return self._entries.get(_identity(entry))

    def has_released(self, entry: LedgerEntry) -> bool:
        """Whether the same bytes of the same origin have left for the same rows, in any run."""
        return _release_identity(entry) in self._releases

    @property
    def events(self) -> tuple[PrivacyEvent, ...]:
        """Everything spent so far, equal events added up."""
        return tuple(replace(event, count=count) for event, count in self.spent.items())

    def _cut_torn_line(self) -> None:
        """Take away the end of a file that a crash has cut short: its reply never left."""
        if self.path.is_file() and self.path.stat().st_size > self._offset:
            with self.path.open("rb+") as file:
                file.seek(self._offset)
                rest = file.read()
                if rest and not rest.endswith(b"\n"):
                    file.truncate(self._offset + rest.rfind(b"\n") + 1)

    def _add(self, entry: LedgerEntry) -> None:
        self._entries[_identity(entry)] = entry
        self.hashes[entry["number"]] = entry["hash"]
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
            rows = (entry["row_range"][0], entry["row_range"][1])
            self.samples_released += 0 if self.has_released(entry) else rows[1] - rows[0]
            self._releases.add(_release_identity(entry))
            public_set = (entry.get("run"), entry["kind"], str(entry["set"]))
            self.chunks.setdefault(public_set, {}).setdefault(rows, entry)


def get_ledger_path(folder: Path) -> Path:
    """Return the ledger of a client's folder; on real machines all runs share one above theirs."""
    own, shared = folder / LEDGER_FILE, folder.resolve().parent.parent / LEDGER_FILE
    simulated = folder.resolve().parent.name == "clients"
    return own if simulated or own.is_file() or not shared.is_file() else shared


@cache
def open_ledger(path: Path) -> Ledger:
    """Return the ledger of this path, the same one for a whole process."""
    return Ledger(path)


def read_ledger(path: Path) -> list[LedgerEntry]:
    """Return the entries of a file after checking its chain; raises :class:`LedgerError`."""
    return [entry for entry, _ in _read(path, 0, -1, _BEGIN)]


def iter_entries(path: Path) -> Iterator[LedgerEntry]:
    """Yield every whole entry of a file; its place in the chain is not checked."""
    with path.open("rb") as file:
        yield from filter(None, map(_parse, file))


def _read(path: Path, offset: int, number: int, previous: str) -> Iterator[tuple[LedgerEntry, int]]:
    """Yield the entries behind ``offset`` that follow entry ``number``, and where each ends."""
    if not path.is_file():
        return
    with path.open("rb") as file:
        file.seek(offset)
        for line in file:
            offset += len(line)
            if not line.endswith(b"\n"):
                return
            entry = _parse(line)
            if entry is None or not _follows(entry, number, previous):
                reply = (
                    ""
                    if entry is None
                    else f" ({entry.get('request')!r} of {entry.get('client')!r})"
                )
                raise LedgerError(
                    f"Expected entry {number + 1} of {path.name}{reply} to continue the chain. "
                    "Try the other side's ledger: this one was changed after it was written."
                )
            number, previous = entry["number"], entry["hash"]
            yield entry, offset


def _parse(line: bytes) -> LedgerEntry | None:
    """Parse a line, or return None if it is corrupt; refuse an incompatible format version."""
    try:
        value = json.loads(line)
        if isinstance(value, dict) and "hash" in value:  # anything else is corrupt, not old
            check_version(value.get(VERSION_KEY), LEDGER_FILE, LedgerError, INCOMPATIBLE_HINT)
        _ENTRY.validate_python(value)
        json.dumps(value, ensure_ascii=False).encode()  # half a character cannot be printed
    except (ValueError, RecursionError):
        return None
    return cast("LedgerEntry", value)


def _follows(entry: LedgerEntry, number: int, previous: str) -> bool:
    """Whether an entry is whole and comes after that of this number and hash."""
    body = {key: value for key, value in entry.items() if key not in ("hash", RECEIPT)}
    after = entry.get("number", -1) - number
    linked = entry.get("previous") == previous and (
        after == 1 or (after > 1 and "opening_totals" in entry)
    )
    return linked and entry.get("hash") == _hash(body)


def _identity(entry: LedgerEntry) -> Hashable:
    """Return what makes a reply the same as another one: a retry is entered once.

    Coarse answers are often equal for other rows, which count by themselves.
    """
    rows = entry["kind"], entry["set"], tuple(entry["row_range"] or ())
    return entry.get("run"), entry.get("origin"), rows, *entry_key(entry)


def _release_identity(entry: LedgerEntry) -> Hashable:
    """Return what makes a release tell nothing new: the same noise on the same values."""
    rows = tuple(entry["row_range"] or ())
    return entry["kind"], entry["set"], rows, entry["sha256"], entry.get("origin")


def _hash(body: Mapping[str, Any]) -> str:
    return hashlib.sha256(json.dumps(body, sort_keys=True).encode()).hexdigest()
