"""Read the stored topic summaries and predictions of the clients."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float32Array, Float64Array, GenericArray, Int64Array
from fedkd._utils.files import read_arrays
from fedkd.federation.privacy.ledger import hash_release
from fedkd.federation.protocol.release import Release
from fedkd.federation.topics.topic_interface import predictions_name
from fedkd.federation.topics.topic_predictions import decode_word_probs
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicMethod, TopicQuery


@dataclass(frozen=True)
class TopicTeacherOutput:
    """One teacher's decoded predictions on all public documents.

    Attributes:
        mean: Posterior means, shape (num_docs, num_topics).
        log_variance: Posterior log variances, shape (num_docs, num_topics).
        word_probs: Word distributions, shape (num_docs, vocab_size).
    """

    mean: Float64Array
    log_variance: Float64Array
    word_probs: Float32Array


@dataclass(frozen=True)
class TopicTeacherPredictions:
    """Read-only view of the stored teacher predictions of one round.

    Attributes:
        folder: Directory with one subdirectory per client.
        starts: The first document of each chunk.
        vocabulary: Shared vocabulary.
        round_index: Zero-based round index.
        clients: Training metrics by client name.
        queries: Soft labels that were requested from the teachers.
    """

    folder: Path
    starts: range
    vocabulary: Vocabulary
    round_index: int
    clients: Mapping[str, Mapping[str, float]]
    queries: tuple[TopicQuery, ...]

    def query(self, method: TopicMethod) -> TopicQuery:
        """Return the method's prediction request if clients received it, else the first sent."""
        return method.query if method.query in self.queries else self.queries[0]

    def read(self, client: str, method: TopicMethod) -> TopicTeacherOutput:
        """Load and decode a client's predictions for a method."""
        name = self._name(client, method)
        summary = read_arrays(self.folder / client / f"{name}-summary.npz")
        background = np.asarray(summary["background"], np.float32)
        chunks = [
            read_arrays(self.folder / client / f"{name}-{start:09d}.npz") for start in self.starts
        ]
        return TopicTeacherOutput(
            mean=_concatenate(chunks, "mean"),
            log_variance=_concatenate(chunks, "log_variance"),
            word_probs=np.concatenate([decode_word_probs(chunk, background) for chunk in chunks]),
        )

    def files(self, method: TopicMethod) -> list[Path]:
        """List the files of all clients' predictions for a method."""
        found = ((self.folder / c).glob(f"{self._name(c, method)}-*.npz") for c in self.clients)
        return [file for files in found for file in sorted(files)]

    def top_words(self, client: str, method: TopicMethod) -> Int64Array:
        """Return the top word indices of a client's topics, shape (num_topics, 10)."""
        summary = read_arrays(self.folder / client / f"{self._name(client, method)}-summary.npz")
        return np.asarray(summary["top_words"], np.int64)

    def _name(self, client: str, method: TopicMethod) -> str:
        """Return the file prefix of a client's predictions, which may be from an earlier round."""
        round_index = int(self.clients[client].get("round", self.round_index))
        return predictions_name(round_index, self.query(method))

    def content_hash(self) -> str:
        """Return a SHA-256 hash of all stored releases of this round's clients."""
        hasher = hashlib.sha256()
        for client in sorted(self.clients):
            for file in sorted((self.folder / client).glob("*.npz")):
                hasher.update(f"{client}/{file.name}\0".encode())
                release = Release("", read_arrays(file), "", "", (0, 0))
                hasher.update(hash_release(release).encode())
        return hasher.hexdigest()


def _concatenate(chunks: Sequence[Mapping[str, GenericArray]], name: str) -> Float64Array:
    return np.concatenate([np.asarray(chunk[name], np.float64) for chunk in chunks])
