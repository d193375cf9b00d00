"""Topic distillation with word queries, which needs no public document.

For each word of a shared vocabulary, a client's topic model answers the query "which words
accompany this one?". The responses do not depend on the number or order of a model's topics, so the
server can sum them. It then samples bags of words (*pseudo-documents*) from the sum, and trains the
student on those. :mod:`fedkd.topics.word_queries` has the mathematics.

::

    word counts ─► vocabulary ─► train ─► query each word ─► sum ─► pseudo-documents ─► student
    (clients)                    (clients)

The responses are an additive statistic, which the runtime schedules and can mask. Under secure
aggregation, the vocabulary comes from two more such sums, so that no client shows its own list of
words: the first finds the words, and the second counts them.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial

import numpy as np
from pydantic import Field

from fedkd.algorithms._vocabulary import TRAIN, TopicAlgorithm, as_vocabulary
from fedkd.callbacks import RoundMetrics
from fedkd.errors import Notice
from fedkd.federation.algorithm import Federation, Member, Site
from fedkd.federation.client_config import Facts
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.replies import TrainingReceipt
from fedkd.federation.releases.steps import Scalars
from fedkd.federation.releases.topic_statistics import (
    SKETCH,
    TopicWords,
    WordAnswers,
    WordFrequencies,
)
from fedkd.federation.schedule import Step
from fedkd.federation.topics.topic_interface import TopicReplies
from fedkd.topics.data.vocabulary import Vocabulary

_ALL = "the clients"  # the one source of masked counts, as warnings name it


def train(site: Site, vocabulary: Arrays) -> dict[str, float]:
    """Client step: fit the model. It cannot fail, so only the responses reveal anything."""
    from fedkd.topics.teachers import fit_affordable_model  # noqa: PLC0415  # imports PyTorch

    return site.topic_model.train(as_vocabulary(vocabulary), fit_affordable_model)


class WordQueries(TopicAlgorithm):
    """The algorithm of ``topics.queries = "words"``.

    Example:
        >>> list(WordQueries().checked_schedule(Facts(1, 0)).kinds)
        ['word_counts', 'train']
    """

    name: str = "word-queries"
    sums_words: bool = Field(False, description="Whether no client lists its words on its own.")

    def schedule(self, facts: Facts) -> Iterator[Step]:
        """Yield the steps that list words and train. The runtime adds those of the statistics."""
        if not self.sums_words:
            yield self.word_counts_step()
        yield Step(
            TRAIN,
            0,
            train,
            Scalars(TrainingReceipt),
            reveals="the number of private documents",
            inputs={"vocabulary": self.vocabulary_input()},
            trains=True,
            consent=("predictions",),
        )

    def run(self, federation: Federation) -> None:
        """Distill the students in a single round."""
        federation.topic_students.distill(partial(self._ask, federation))
        federation.report(RoundMetrics(1, 1))

    def build_vocabulary(
        self, federation: Federation, members: Mapping[str, Member]
    ) -> tuple[Vocabulary, list[str]]:
        """Return the vocabulary, and the clients that took part in building it."""
        if not self.sums_words:
            return super().build_vocabulary(federation, members)
        if self.topics.vocabulary.strategy == "public":
            return self.select_words(federation, {}, {}), list(members)
        counts, clients = _sum_word_counts(federation, list(members))
        # One client's counts cannot be scaled down inside a masked sum. Use the clients' full sizes
        # to match, even if they exceed the sizes agreed for the deployment.
        size = sum(member.uncapped_samples for c, member in members.items() if c in clients)
        return self.select_words(federation, {_ALL: counts}, {_ALL: size}), clients

    def _ask(self, federation: Federation) -> TopicReplies:
        vocabulary, sizes = self.share_vocabulary(federation)
        contributors = [client for client in federation.present() if sizes.get(client)]
        trained = federation.sum(TRAIN, 0, contributors).clients
        statistic = WordAnswers()
        federation.sum(statistic.name, 0, trained, parameters=statistic.parameters(vocabulary))
        return TopicReplies(vocabulary.words, sizes)


def _sum_word_counts(federation: Federation, among: list[str]) -> tuple[dict[str, int], list[str]]:
    """Find the clients' words with one sum, and count them with a second one.

    Returns:
        The total count of each word, and the clients that took part in the last sum.
    """
    total = federation.sum(TopicWords().name, 0, among)
    found, is_complete = SKETCH.decode(total["sketch"])
    if not is_complete:
        text = (
            f"Only {len(found):,} of the clients' words could be decoded, because they are too "
            "many or a client sent invalid ones. Raise `topics.vocabulary.min_client_df`."
        )
        federation.report(Notice(text, code="incomplete_vocabulary", count=len(found)))
    if not found:
        return {}, list(total.clients)
    words = Vocabulary(tuple(sorted(found)))
    statistic = WordFrequencies()
    total = federation.sum(statistic.name, 0, total.clients, parameters=statistic.parameters(words))
    counts = zip(words.words, np.rint(total["frequencies"]).astype(int).tolist(), strict=True)
    return {word: count for word, count in counts if count > 0}, list(total.clients)
