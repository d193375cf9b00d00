"""Topics from summed clusters, which need no public documents.

This is federated clustering, not distillation: no client trains a model. The server sends centers,
and each client returns the sum of its documents' vectors that are nearest to each one. That is one
round of k-means. At the end, the clients count the words in each cluster, and the words that set a
cluster apart describe its topic, as in BERTopic (Grootendorst, 2022).

::

    common words ─► vocabulary ─► [ centers ─► sum per center ] × 8 ─► word counts ─► topics
    (clients)                                  (clients)               (clients)

Every release is a sum, so secure aggregation can hide each client's own. The mathematics is in
:mod:`fedkd.topics.clusters`. To write a variant, copy this file and change its ``name``.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from fedkd.algorithms import Facts, Federation, Site, Step, Sums, TopicAlgorithm, Values
from fedkd.errors import DataError, Notice, ReleaseError
from fedkd.topics.clusters import ROUNDS, fit_centers, num_centers, rank_words
from fedkd.topics.config import TopicModelConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.data.words import Documents
from fedkd.topics.encoder import check_summable, group_documents
from fedkd.topics.topic_model import TopicModel

Array = NDArray[np.float64]
_EMBEDDINGS = (
    "sentence embeddings of whole private texts, with their rare words. The server can test "
    "whether a text that it guesses is among them"
)
_GROUPS = (
    "The client joins its documents into fixed groups of at least five people, and only adds whole "
    "groups. By its choice of centers, the server can isolate one group, but no smaller set. "
    "Another job can have other groups, so two jobs together can isolate a single document"
)


class TopicClusters(TopicAlgorithm):
    """Cluster the clients' documents by their sums, and count the words of each cluster.

    Example:
        >>> list(TopicClusters().checked_schedule(Facts(1, 0)).kinds)
        ['common_words', 'center_sums', 'topic_word_counts']
    """

    name: str = "topic-clusters"

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """List the common words, sum the vectors in each round, and finally count the words."""
        yield from self.vocabulary_steps(facts)
        vectors = _EMBEDDINGS if self.topics.encoder else "TF-IDF vectors of private documents"
        for index in range(1, ROUNDS + 1):
            count = num_centers(index, self.topics.num_topics)
            yield Step(
                "center_sums",
                index,
                self.sum_vectors,
                Sums({"sums": (count, self.width)}, max_norm=1, content="embeddings"),
                reveals=f"sums of the {vectors}. {_GROUPS}",
                inputs={
                    "vocabulary": self.vocabulary_input(),
                    "centers": self.centers_input(index, count),
                },
                consent=("cluster_sums",),
            )
        shape = (self.topics.num_topics, self.topics.vocabulary.max_size)
        yield Step(
            "topic_word_counts",
            ROUNDS + 1,
            self.count_words,
            Sums({"counts": shape}, max_norm=shape[1] ** 0.5, precision=1, check=_check_counts),
            reveals=f"how many private documents of each topic contain each common word. {_GROUPS}",
            inputs={
                "vocabulary": self.vocabulary_input(),
                "centers": self.centers_input(ROUNDS + 1, shape[0]),
            },
            consent=("cluster_sums",),
        )

    def sum_vectors(self, site: Site, vocabulary: Values, centers: Values) -> dict[str, Array]:
        """Client step: sum the vectors nearest to each center, shape (num_centers, width)."""
        check_summable(self.topics.encoder)
        sums = self.groups(site, vocabulary).sum_vectors(centers["centers"])
        return {"sums": _pad(sums, self.width)}

    def count_words(self, site: Site, vocabulary: Values, centers: Values) -> dict[str, Array]:
        """Client step: the documents with each word in each topic, shape (num_topics, max_size)."""
        members = self.groups(site, vocabulary).members(centers["centers"])
        has_word = (
            Vocabulary.from_arrays(vocabulary).count(self.common_documents(site).words).sign()
        )
        return {"counts": _pad((members @ has_word).toarray(), self.topics.vocabulary.max_size)}

    def run(self, federation: Federation) -> Mapping[str, TopicModel]:
        """Server: move the centers in each round, and describe the last clusters by their words."""
        num_topics = self.topics.num_topics
        vocabulary = self.share_vocabulary(federation)

        def summed(index: int, centers: Array) -> Array:
            self.send_centers(federation, index, centers)
            return federation.sum("center_sums", index)["sums"]

        centers = fit_centers(summed, num_topics, self.width, federation.seed)
        self.send_centers(federation, ROUNDS + 1, centers)
        counts = federation.sum("topic_word_counts", ROUNDS + 1)["counts"]
        model = self.describe(vocabulary, centers, counts[:, : len(vocabulary)])
        if model is None:
            raise DataError(
                "No topic has any words, since no site has five documents with common words.",
                code="no_topics",
                hint="Add documents, or lower `topics.vocabulary.min_client_df`.",
            )
        if model.num_topics < num_topics:
            text = (
                f"The model has only {model.num_topics} of {num_topics} topics, because the "
                "documents form too few distinct groups of five. Lower `topics.student.num_topics`."
            )
            federation.report(Notice(text, code="empty_topics", count=model.num_topics))
        return {self.key: model}

    def describe(self, vocabulary: Vocabulary, centers: Array, counts: Array) -> TopicModel | None:
        """Return the model of the clusters that have words, with the largest first, if any has."""
        sizes = counts.sum(axis=1)
        kept = np.argsort(-sizes, kind="stable")[: np.count_nonzero(sizes)]
        if not len(kept):
            return None
        words = rank_words(counts[kept])
        return TopicModel(
            vocabulary.words, vocabulary.idf, words, centers[kept], self.topics.encoder
        )

    def fit_alone(
        self,
        documents: Documents,
        vocabulary: Vocabulary,
        teacher: TopicModelConfig | None,
        seed: int,
        cache_dir: Path,
    ) -> TopicModel | None:
        """Cluster documents in the same way in one place, where no word has to be withheld.

        Args:
            documents: One site's documents, or those of all sites.
            vocabulary: The student's vocabulary, or the pooled documents' own.
            teacher: Unused, since clusters have no teachers.
            seed: Seed of the initial centers.
            cache_dir: The directory in which embeddings are kept.
        """
        groups = group_documents(documents, vocabulary, self.topics.encoder, cache_dir)
        dim = groups.vectors.shape[1]
        centers = fit_centers(lambda _, c: groups.sum_vectors(c), self.topics.num_topics, dim, seed)
        counts = groups.members(centers) @ vocabulary.count(documents.words).sign()
        return self.describe(vocabulary, centers, counts.toarray())


def _check_counts(values: Values, num_samples: int, num_clients: int) -> None:
    if (values["counts"] < 0).any():
        raise ReleaseError("$key has negative values.", key="counts")


def _pad(values: Array, width: int) -> Array:
    return np.pad(values, [(0, 0), (0, width - values.shape[1])])
