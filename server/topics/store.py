"""Where the answers of topic models are kept: word counts, summaries, and blocks of rows."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, GenericArray, Int64Array
from fedkd._utils.files import read_arrays, write_arrays
from fedkd.privacy.ledger import hash_release
from fedkd.protocol.release import Release, RowRange
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicMethod, TopicQuery
from fedkd.topics.protocol.predictions import decode_word_probs

from ..store import PublicSet, ReleaseStore


@dataclass(frozen=True)
class TopicReleaseStore(ReleaseStore):
    """Stores each release in its own ``.npz`` file, whose existence marks it as delivered.

    Attributes:
        files: File name, without suffix, of each expected chunk.
        validate: Raises ``ReleaseError`` for an invalid (client, release, chunk).
        max_bytes: Returns the size limit of the reply for a (client, chunk).
    """

    files: Mapping[RowRange, str]
    validate: Callable[[str, Release, RowRange], None]
    max_bytes: Callable[[str, RowRange], int]

    @property
    def chunks(self) -> tuple[RowRange, ...]:
        """The chunks expected from each client, in order."""
        return tuple(self.files)

    def received_chunks(self, client: str) -> set[RowRange]:
        """Return the chunks whose files exist."""
        return {rows for rows in self.files if self.path(client, rows).is_file()}

    def max_reply_bytes(self, client: str, row_range: RowRange) -> int:
        """Return the maximum size in bytes of a valid reply."""
        return self.max_bytes(client, row_range)

    def check_content(self, client: str, release: Release, row_range: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for an invalid release."""
        self.validate(client, release, row_range)

    def write(self, client: str, release: Release, row_range: RowRange) -> None:
        """Write the release's arrays to the client's folder."""
        write_arrays(self.path(client, row_range), release.arrays)

    def path(self, client: str, row_range: RowRange) -> Path:
        """Return the file of one chunk."""
        return self.folder / client / f"{self.files[row_range]}.npz"


@dataclass(frozen=True)
class TopicTeacherOutput:
    """One teacher's whole answer to a query.

    Attributes:
        mean: of the posteriors, (documents, topics).
        log_variance: of the posteriors, (documents, topics).
        word_probs: word distributions, (documents, words).
    """

    mean: Float64Array
    log_variance: Float64Array
    word_probs: Float32Array


@dataclass(frozen=True)
class TopicTeacherPredictions:
    """The read-only view over the answers of one round.

    Attributes:
        folder: holds a folder for each client.
        public: the public documents.
        vocabulary: the agreed words.
        round_index: number of the round, from 0.
        clients: what each client said of its training, by name.
        queries: what the teachers were asked for.
    """

    folder: Path
    public: PublicSet
    vocabulary: Vocabulary
    round_index: int
    clients: Mapping[str, Mapping[str, float]]
    queries: tuple[TopicQuery, ...]

    def query(self, method: TopicMethod) -> TopicQuery:
        """Return a method's query, or the first for a method that needs none."""
        return method.query if method.query in self.queries else self.queries[0]

    def read(self, client: str, method: TopicMethod) -> TopicTeacherOutput:
        """Return a client's answer to a method's query."""
        name = self._name(client, method)
        summary = read_arrays(self.folder / client / f"{name}-summary.npz")
        background = np.asarray(summary["background"], np.float32)
        blocks = [
            read_arrays(self.folder / client / f"{name}-{start:09d}.npz")
            for start, _ in self.public.chunks
        ]
        return TopicTeacherOutput(
            mean=_join(blocks, "mean"),
            log_variance=_join(blocks, "log_variance"),
            word_probs=np.concatenate([decode_word_probs(block, background) for block in blocks]),
        )

    def top_words(self, client: str, method: TopicMethod) -> Int64Array:
        """Return the numbers of the first words of each of a client's topics, (topics, 10)."""
        summary = read_arrays(self.folder / client / f"{self._name(client, method)}-summary.npz")
        return np.asarray(summary["top_words"], np.int64)

    def _name(self, client: str, method: TopicMethod) -> str:
        """Return the name of a client's answers, which may come from the model of another round."""
        round_ = int(self.clients[client].get("round", self.round_index))
        return predictions_name(round_, self.query(method))

    def content_hash(self) -> str:
        """Return the sha256 over the digests of everything accepted, in name order."""
        digest = hashlib.sha256()
        for client in sorted(self.clients):
            for file in sorted((self.folder / client).glob("*.npz")):
                digest.update(f"{client}/{file.name}\0".encode())
                release = Release("statistic", read_arrays(file), "", "", (0, 0))
                digest.update(hash_release(release).encode())
        return digest.hexdigest()


def predictions_name(round_index: int, query: TopicQuery) -> str:
    """Return the name under which the answers of a round to a query lie."""
    return f"round-{round_index}-{query.name}"


def _join(chunks: Sequence[Mapping[str, GenericArray]], name: str) -> Float64Array:
    return np.concatenate([np.asarray(block[name], np.float64) for block in chunks])
