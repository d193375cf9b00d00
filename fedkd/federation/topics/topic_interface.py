"""The part of the interface for algorithms that distill the clients' topic models.

A step finds the client's model in ``site.topic_model``. The server function passes the releases on
to ``federation.topic_students``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from fedkd._utils.arrays import Float64Array
from fedkd.federation.releases.base import Arrays
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.method import TopicQuery

if TYPE_CHECKING:
    from fedkd.topics.teachers import FitTeacher


class LocalTopicModel(Protocol):
    """A client's topic model in a step's round. Later jobs can reuse that of round 0."""

    def count_words(self) -> Arrays:
        """Return the frequent "words" and their "frequencies", or none for a public vocabulary."""

    def train(
        self, vocabulary: Vocabulary, fit: FitTeacher, *arguments: Float64Array
    ) -> dict[str, float]:
        """Fit it to the private documents, without their rare words, unless it is saved.

        Args:
            vocabulary: The shared vocabulary.
            fit: One of the functions in :mod:`fedkd.topics.teachers`.
            *arguments: Its further arguments.

        Returns:
            The metrics of ``fit``, and the client's public size as "num_samples".
        """

    def predict(self, vocabulary: Vocabulary, query: TopicQuery) -> tuple[Arrays, Arrays]:
        """Return its ``TopicSummary`` and its ``TopicOutputs`` for all public documents."""

    def evaluate(self, vocabulary: Vocabulary) -> dict[str, float]:
        """Return its log-likelihood on the shared and on the client's own test documents."""


@dataclass(frozen=True)
class TopicReplies:
    """The metadata of a round's stored releases, which is its students' checkpoint.

    Attributes:
        vocabulary: The shared words.
        sizes: The number of documents of each client that they can be from.
        clients: Any training metrics by client, with the "round" in which its model was trained.
        teachers: Any self-reported test metrics by client.
    """

    vocabulary: Sequence[str]
    sizes: Mapping[str, int] = field(default_factory=dict)
    clients: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    teachers: Mapping[str, Mapping[str, float]] = field(default_factory=dict)


@dataclass(frozen=True)
class DistilledTopics:
    """The main student's ``topics``, as word scores of shape (num_topics, vocab_size)."""

    vocabulary: Vocabulary
    topics: Float64Array


class TopicStudents(Protocol):
    """Trains the global topic models, one per method. The last ones are the result of the run."""

    @property
    def public_documents(self) -> Sequence[str]:
        """The public documents, if any."""

    def distill(self, ask: Callable[[], TopicReplies]) -> DistilledTopics:
        """Train the students of the current round.

        Args:
            ask: Takes the steps that they learn from. A resumed run skips it if it has returned.
        """


def predictions_name(round_index: int, query: TopicQuery) -> str:
    """Return the name under which students find the ``TopicOutputs`` of a round and a query."""
    return f"round-{round_index}-{query.name}"
