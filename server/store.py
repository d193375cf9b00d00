"""What stores of releases have in common: public sets in blocks, and who has delivered which."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from fedkd.errors import rejected
from fedkd.files import append_json, read_json_lines
from fedkd.privacy.ledger import release_digest
from fedkd.protocol.release import Release, RowRange, fingerprint

RECEIVED = "received.jsonl"
FRAMING = 4096  # bytes of a message beside its arrays, at most


@dataclass(frozen=True)
class PublicSet:
    """Public texts that the parties are asked about, in blocks of at most ``block_rows`` rows.

    Attributes:
        name: "transfer" or "test".
        texts: all of the set.
        block_rows: most rows of a block.
        asked: the slice that a round asks about. None: everything.
    """

    name: str
    texts: Sequence[str]
    block_rows: int
    asked: RowRange | None = None

    def __len__(self) -> int:
        first, last = self.rows
        return last - first

    @property
    def rows(self) -> RowRange:
        """The rows that are asked about."""
        return self.asked or (0, len(self.texts))

    def place(self, rows: RowRange) -> slice:
        """Return where rows of the set stand among those that are asked about."""
        first, _ = self.rows
        return slice(rows[0] - first, rows[1] - first)

    @cached_property
    def id(self) -> str:
        """Fingerprint of the texts in their order."""
        return fingerprint(self.texts)

    @cached_property
    def blocks(self) -> tuple[RowRange, ...]:
        """The slices that are asked for, in order."""
        first, last = self.rows
        starts = range(first, last, self.block_rows)
        return tuple((start, min(start + self.block_rows, last)) for start in starts)


@dataclass(frozen=True)
class ReleaseStore(ABC):
    """Keeps what parties release about a public set, block by block, each in a folder of its own.

    A block counts as delivered once it stands in the party's log, so that a server that was killed
    asks again for what it may have lost. Subclasses say what they accept and how they keep it.
    """

    folder: Path
    public: PublicSet
    label_id: str
    _delivered: dict[str, set[RowRange]] = field(default_factory=dict, init=False, repr=False)

    @property
    def log(self) -> str:
        """Name of the file in a party's folder that lists its blocks."""
        return RECEIVED

    @property
    def blocks(self) -> tuple[RowRange, ...]:
        """The chunks expected from each client, in order."""
        return self.public.blocks

    def delivered_blocks(self, party: str) -> set[RowRange]:
        """Return the blocks that this party has delivered, in this run or before it stopped."""
        if party not in self._delivered:
            entries = read_json_lines(self.folder / party / self.log)
            self._delivered[party] = {(e["rows"][0], e["rows"][1]) for e in entries}
        return self._delivered[party]

    def missing(self, party: str) -> tuple[RowRange, ...]:
        """Return the blocks that this party has not delivered yet, in order."""
        delivered = self.delivered_blocks(party)
        return tuple(block for block in self.blocks if block not in delivered)

    def check(self, party: str, release: Release, rows: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` unless these rows are missing and as asked."""
        if rows not in self.missing(party):
            raise rejected("rows", rows, "be a block that is still missing")
        self.check_content(party, release, rows)

    def add(self, party: str, release: Release, rows: RowRange) -> None:
        """Store a block that was checked, and write down that it is there."""
        self.write(party, release, rows)
        entry = {"rows": list(rows), "sha256": release_digest(release)}
        append_json(self.folder / party / self.log, entry)
        self.delivered_blocks(party).add(rows)

    @abstractmethod
    def reply_limit(self, party: str, rows: RowRange) -> int:
        """Return the maximum size in bytes of a valid reply."""

    @abstractmethod
    def check_content(self, party: str, release: Release, rows: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` unless the release is what was asked for."""

    @abstractmethod
    def write(self, party: str, release: Release, rows: RowRange) -> None:
        """Write the release's arrays to the party's folder."""
