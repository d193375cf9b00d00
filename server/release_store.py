"""Chunked public datasets and the base class for storing the clients' releases.

A client's outputs for a public dataset may not fit in one message, so the server requests them in
*chunks*, which are ranges of rows. A store validates each chunk against the release's declaration
and saves it. It also knows which chunks are missing, so that a resumed run asks only for those.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from fedkd._utils.json_lines import append_jsonl, read_jsonl
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ReleaseError
from fedkd.federation.privacy.ledger import hash_release
from fedkd.federation.protocol.release import Release, RowRange
from fedkd.federation.releases.base import ArrayRelease

RECEIVED_FILE = "received.jsonl"


@dataclass(frozen=True)
class PublicSet:
    """A public dataset on which clients are queried in chunks.

    Attributes:
        name: Either "transfer" or "test".
        inputs: All samples of the dataset.
        chunk_size: Maximum number of samples per chunk.
        query_range: Index range queried in this round, or None for the whole dataset.
        sampled_id: The ID of a synthetic set. Its samples cannot be hashed instead, because their
            last bits differ between machines.
    """

    name: str
    inputs: Sequence[Any]
    chunk_size: int
    query_range: RowRange | None = None
    sampled_id: str = ""

    def __len__(self) -> int:
        first, last = self.row_range
        return last - first

    @property
    def row_range(self) -> RowRange:
        """Half-open index range of the queried samples."""
        return self.query_range or (0, len(self.inputs))

    def relative_slice(self, row_range: RowRange) -> slice:
        """Convert a range of dataset indices to a slice relative to the queried range."""
        first, _ = self.row_range
        return slice(row_range[0] - first, row_range[1] - first)

    @cached_property
    def id(self) -> str:
        """Hash that identifies the public dataset by its generator, or its samples in order."""
        return self.sampled_id or fingerprint(self.inputs)

    @cached_property
    def chunks(self) -> tuple[RowRange, ...]:
        """Sample index ranges to request from a client, one per message, in order."""
        first, last = self.row_range
        starts = range(first, last, self.chunk_size)
        return tuple((start, min(start + self.chunk_size, last)) for start in starts)


@dataclass(frozen=True)
class ReleaseStore(ABC):
    """Base class that stores the arrays clients send, in chunks, with one directory per client.

    A chunk only counts as received once it is logged, so partial writes are requested again after
    a crash. Subclasses name the declaration, from which size limits and validation follow, and
    define the file format.
    """

    folder: Path
    public: PublicSet
    label_id: str
    _delivered: dict[str, set[RowRange]] = field(default_factory=dict, init=False, repr=False)

    @property
    def log_name(self) -> str:
        """Name of the per-client log of received chunks."""
        return RECEIVED_FILE

    @property
    def chunks(self) -> tuple[RowRange, ...]:
        """Sample index ranges for which each client must send predictions, in order."""
        return self.public.chunks

    def received_chunks(self, client: str) -> set[RowRange]:
        """Return the chunks received from a client, including those from before a restart."""
        if client not in self._delivered:
            entries = read_jsonl(self.folder / client / self.log_name)
            self._delivered[client] = {(e["row_range"][0], e["row_range"][1]) for e in entries}
        return self._delivered[client]

    def missing_chunks(self, client: str) -> tuple[RowRange, ...]:
        """Return the chunks not yet received from a client, in order."""
        delivered = self.received_chunks(client)
        return tuple(chunk for chunk in self.chunks if chunk not in delivered)

    def check(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise ``ReleaseError`` if a chunk sent by a client is invalid or was already received."""
        if row_range not in self.missing_chunks(client):
            message = "Chunk $value was not requested or has already been received."
            raise ReleaseError(message, key="row_range", value=row_range)
        self.declaration(client).check(release, self.public.id, self.label_id, row_range)

    def add(self, client: str, release: Release, row_range: RowRange) -> None:
        """Store a client's validated outputs for a range of samples and log them as received."""
        self.write(client, release, row_range)
        entry = {"row_range": list(row_range), "sha256": hash_release(release)}
        append_jsonl(self.folder / client / self.log_name, entry)
        self.received_chunks(client).add(row_range)

    def max_reply_bytes(self, client: str, row_range: RowRange) -> int:
        """Return the maximum size in bytes of a valid reply."""
        return self.declaration(client).max_reply_bytes(row_range[1] - row_range[0])

    @abstractmethod
    def declaration(self, client: str) -> ArrayRelease:
        """Return the kind of release that a client must send, with the sizes of its arrays."""

    @abstractmethod
    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Save the arrays received from a client in the server's directory for that client."""
