"""What stores of releases have in common: public sets in blocks, and who has delivered which."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from fedkd._utils.files import append_jsonl, read_jsonl
from fedkd.errors import rejected
from fedkd.privacy.ledger import hash_release
from fedkd.protocol.release import Release, RowRange, fingerprint

RECEIVED_FILE = "received.jsonl"
FRAMING_BYTES = 4096  # bytes of a message beside its arrays, at most


@dataclass(frozen=True)
class PublicSet:
    """Public texts that the clients are asked about, in blocks of at most ``chunk_size`` rows.

    Attributes:
        name: "transfer" or "test".
        texts: all of the set.
        chunk_size: most rows of a block.
        query_range: the slice that a round asks about. None: everything.
    """

    name: str
    texts: Sequence[str]
    chunk_size: int
    query_range: RowRange | None = None

    def __len__(self) -> int:
        first, last = self.row_range
        return last - first

    @property
    def row_range(self) -> RowRange:
        """The rows that are asked about."""
        return self.query_range or (0, len(self.texts))

    def relative_slice(self, row_range: RowRange) -> slice:
        """Return where rows of the set stand among those that are asked about."""
        first, _ = self.row_range
        return slice(row_range[0] - first, row_range[1] - first)

    @cached_property
    def id(self) -> str:
        """Fingerprint of the texts in their order."""
        return fingerprint(self.texts)

    @cached_property
    def chunks(self) -> tuple[RowRange, ...]:
        """The slices that are asked for, in order."""
        first, last = self.row_range
        starts = range(first, last, self.chunk_size)
        return tuple((start, min(start + self.chunk_size, last)) for start in starts)


@dataclass(frozen=True)
class ReleaseStore(ABC):
    """Keeps what clients release about a public set, block by block, each in a folder of its own.

    A block counts as delivered once it stands in the client's log, so that a server that was killed
    asks again for what it may have lost. Subclasses say what they accept and how they keep it.
    """

    folder: Path
    public: PublicSet
    label_id: str
    _delivered: dict[str, set[RowRange]] = field(default_factory=dict, init=False, repr=False)

    @property
    def log_name(self) -> str:
        """Name of the file in a client's folder that lists its blocks."""
        return RECEIVED_FILE

    @property
    def chunks(self) -> tuple[RowRange, ...]:
        """The chunks expected from each client, in order."""
        return self.public.chunks

    def received_chunks(self, client: str) -> set[RowRange]:
        """Return the blocks that this client has delivered, in this run or before it stopped."""
        if client not in self._delivered:
            entries = read_jsonl(self.folder / client / self.log_name)
            self._delivered[client] = {(e["row_range"][0], e["row_range"][1]) for e in entries}
        return self._delivered[client]

    def missing_chunks(self, client: str) -> tuple[RowRange, ...]:
        """Return the blocks that this client has not delivered yet, in order."""
        delivered = self.received_chunks(client)
        return tuple(block for block in self.chunks if block not in delivered)

    def check(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` unless these rows are missing and as asked."""
        if row_range not in self.missing_chunks(client):
            raise rejected("rows", row_range, "be a block that is still missing")
        self.check_content(client, release, row_range)

    def add(self, client: str, release: Release, row_range: RowRange) -> None:
        """Store a block that was checked, and write down that it is there."""
        self.write(client, release, row_range)
        entry = {"row_range": list(row_range), "sha256": hash_release(release)}
        append_jsonl(self.folder / client / self.log_name, entry)
        self.received_chunks(client).add(row_range)

    @abstractmethod
    def max_reply_bytes(self, client: str, row_range: RowRange) -> int:
        """Return the maximum size in bytes of a valid reply."""

    @abstractmethod
    def check_content(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` unless the release is what was asked for."""

    @abstractmethod
    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write the release's arrays to the client's folder."""
