"""Where the answers of topic models are kept: word counts, summaries, and blocks of rows."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd.arrays import Float32Array, Float64Array, GenericArray, Int64Array
from fedkd.files import read_arrays, write_arrays
from fedkd.privacy.ledger import release_digest
from fedkd.protocol.release import Release, RowRange
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicMethod, TopicQuery
from fedkd.topics.protocol.answers import decode_words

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
    def blocks(self) -> tuple[RowRange, ...]:
        """The chunks expected from each client, in order."""
        return tuple(self.files)

    def delivered_blocks(self, party: str) -> set[RowRange]:
        """Return the chunks whose files exist."""
        return {rows for rows in self.files if self.path(party, rows).is_file()}

    def reply_limit(self, party: str, rows: RowRange) -> int:
        """Return the maximum size in bytes of a valid reply."""
        return self.max_bytes(party, rows)

    def check_content(self, party: str, release: Release, rows: RowRange) -> None:
        """Raise :class:`~fedkd.errors.ReleaseError` for an invalid release."""
        self.validate(party, release, rows)

    def write(self, party: str, release: Release, rows: RowRange) -> None:
        """Write the release's arrays to the client's folder."""
        write_arrays(self.path(party, rows), release.arrays)

    def path(self, party: str, rows: RowRange) -> Path:
        """Return the file of one chunk."""
        return self.folder / party / f"{self.files[rows]}.npz"


@dataclass(frozen=True)
class TopicAnswers:
    """One teacher's whole answer to a query.

    Attributes:
        mean: of the posteriors, (documents, topics).
        log_variance: of the posteriors, (documents, topics).
        words: word distributions, (documents, words).
    """

    mean: Float64Array
    log_variance: Float64Array
    words: Float32Array


@dataclass(frozen=True)
class TopicIntake:
    """The read-only view over the answers of one round.

    Attributes:
        folder: holds a folder for each party.
        public: the public documents.
        vocabulary: the agreed words.
        round_: number of the round, from 0.
        parties: what each party said of its training, by name.
        queries: what the teachers were asked for.
    """

    folder: Path
    public: PublicSet
    vocabulary: Vocabulary
    round_: int
    parties: Mapping[str, Mapping[str, float]]
    queries: tuple[TopicQuery, ...]

    def query(self, method: TopicMethod) -> TopicQuery:
        """Return a method's query, or the first for a method that needs none."""
        return method.query if method.query in self.queries else self.queries[0]

    def read(self, party: str, method: TopicMethod) -> TopicAnswers:
        """Return a party's answer to a method's query."""
        name = self._name(party, method)
        summary = read_arrays(self.folder / party / f"{name}-summary.npz")
        background = np.asarray(summary["background"], np.float32)
        blocks = [
            read_arrays(self.folder / party / f"{name}-{start:09d}.npz")
            for start, _ in self.public.blocks
        ]
        return TopicAnswers(
            mean=_join(blocks, "mean"),
            log_variance=_join(blocks, "log_variance"),
            words=np.concatenate([decode_words(block, background) for block in blocks]),
        )

    def top_words(self, party: str, method: TopicMethod) -> Int64Array:
        """Return the numbers of the first words of each of a party's topics, (topics, 10)."""
        summary = read_arrays(self.folder / party / f"{self._name(party, method)}-summary.npz")
        return np.asarray(summary["top_words"], np.int64)

    def _name(self, party: str, method: TopicMethod) -> str:
        """Return the name of a party's answers, which may come from the model of another round."""
        round_ = int(self.parties[party].get("round", self.round_))
        return answer_name(round_, self.query(method))

    def digest(self) -> str:
        """Return the sha256 over the digests of everything accepted, in name order."""
        digest = hashlib.sha256()
        for party in sorted(self.parties):
            for file in sorted((self.folder / party).glob("*.npz")):
                digest.update(f"{party}/{file.name}\0".encode())
                release = Release("statistic", read_arrays(file), "", "", (0, 0))
                digest.update(release_digest(release).encode())
        return digest.hexdigest()


def answer_name(round_: int, query: TopicQuery) -> str:
    """Return the name under which the answers of a round to a query lie."""
    return f"round-{round_}-{query.name}"


def _join(blocks: Sequence[Mapping[str, GenericArray]], name: str) -> Float64Array:
    return np.concatenate([np.asarray(block[name], np.float64) for block in blocks])
