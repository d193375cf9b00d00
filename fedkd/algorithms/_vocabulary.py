"""The first step of the topic algorithms: a shared vocabulary from the clients' word counts.

The outputs of topic models can only be combined if they refer to the same words. Each client
therefore lists its frequent words, and the server selects one vocabulary and sends it to all
clients before they train.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import ClassVar

import numpy as np
from pydantic import Field

from fedkd.errors import ReleaseError
from fedkd.federation.algorithm import Algorithm, Federation, Member, Site
from fedkd.federation.protocol.topic_encoding import SEPARATOR, pack_words, unpack_words
from fedkd.federation.protocol.word_counts import build_shared_vocabulary
from fedkd.federation.releases.base import Arrays
from fedkd.federation.releases.steps import Outputs
from fedkd.federation.releases.topics import MAX_CHARS, WordCounts
from fedkd.federation.schedule import Input, Step
from fedkd.topics.config import TopicsConfig
from fedkd.topics.data.vocabulary import Vocabulary

TRAIN = "train"
VOCABULARY = "vocabulary"
WORD_COUNTS = "word_counts"
_MAX_WORD_BYTES = 4 * MAX_CHARS + len(SEPARATOR)  # in UTF-8


def as_vocabulary(arrays: Arrays) -> Vocabulary:
    """Decode the input of :meth:`TopicAlgorithm.vocabulary_input`."""
    return Vocabulary(tuple(unpack_words(arrays["words"])))


def count_words(site: Site) -> Arrays:
    """Client step: list the frequent words of the private documents."""
    return site.topic_model.count_words()


class TopicAlgorithm(Algorithm):
    """Base class of the algorithms that distill topic models."""

    has_student: ClassVar[bool] = True
    explains_declined_steps: ClassVar[bool] = True

    topics: TopicsConfig = Field(TopicsConfig(), description="The scenario's [topics] table.")

    def word_counts_step(self) -> Step:
        """Return the step in which each client lists its frequent words."""
        words = self.topics.vocabulary
        reveals = f"{WordCounts.reveals}: exact counts of at least {words.min_client_df}"
        processing = f"words in at least {words.min_client_df} private documents"
        if words.strategy == "public":
            processing = "no words (public vocabulary only)"
        return Step(
            WORD_COUNTS,
            0,
            count_words,
            Outputs(WordCounts(), range(0), processing),
            reveals="an empty list of words" if words.strategy == "public" else reveals,
            individual=True,
            consent=("predictions",)
            if words.strategy == "public"
            else ("predictions", WORD_COUNTS),
        )

    def vocabulary_input(self) -> Input:
        """Declare the vocabulary as an input of round 0, which all later rounds reuse.

        A client accepts one value per input and round. If each round had its own vocabulary, the
        server could vary the words to probe the private documents.
        """
        shapes = {"words": (self.topics.max_vocab_size * _MAX_WORD_BYTES,)}
        return Input(VOCABULARY, 0, shapes, dtype="uint8", at_most=True, check=self._check_words)

    def share_vocabulary(self, federation: Federation) -> tuple[Vocabulary, dict[str, int]]:
        """Build the vocabulary once per run, and send it.

        Returns:
            The vocabulary, and the size of each client that was asked for words: 0 if it failed.
        """

        def build() -> Arrays:
            asked = federation.present(sampled_only=False)
            vocabulary, contributors = self.build_vocabulary(federation, asked)
            sizes = [m.num_samples if c in contributors else 0 for c, m in asked.items()]
            words = pack_words(vocabulary.words)
            return {"words": words, "clients": np.array(list(asked)), "sizes": np.array(sizes)}

        stored = federation.once(VOCABULARY, build)
        federation.send(VOCABULARY, 0, {"words": stored["words"]})
        sizes = zip(stored["clients"].tolist(), stored["sizes"].tolist(), strict=True)
        return as_vocabulary(stored), dict(sizes)

    def build_vocabulary(
        self, federation: Federation, members: Mapping[str, Member]
    ) -> tuple[Vocabulary, list[str]]:
        """Return the vocabulary from each client's word counts, and the clients that sent them."""
        counts = {}
        for client, arrays in federation.gather(WORD_COUNTS, 0, members, save_as="words").items():
            factor = members[client].num_samples / members[client].uncapped_samples
            frequencies = [math.ceil(factor * int(count)) for count in arrays["frequencies"]]
            counts[client] = dict(zip(unpack_words(arrays["words"]), frequencies, strict=True))
        sizes = {client: member.num_samples for client, member in members.items()}
        return self.select_words(federation, counts, sizes), list(counts)

    def select_words(
        self,
        federation: Federation,
        counts: Mapping[str, Mapping[str, int]],
        sizes: Mapping[str, int],
    ) -> Vocabulary:
        """Choose the vocabulary from the clients' word counts and the public documents.

        Args:
            federation: Provides the public documents, and shows any warnings.
            counts: For each client, the number of its documents that contain each word. Under
                secure aggregation, a single entry stands for all clients.
            sizes: The number of documents behind each entry of ``counts``.
        """
        public = federation.topic_students.public_documents
        vocabulary, notices = build_shared_vocabulary(counts, sizes, public, self.topics)
        for notice in notices:
            federation.report(notice)
        return vocabulary

    def _check_words(self, arrays: Arrays) -> None:
        """Refuse a vocabulary from the server that is too large, malformed or has duplicates."""
        limit = self.topics.max_vocab_size  # Each word adds hundreds of parameters.
        if np.count_nonzero(arrays["words"] == ord(SEPARATOR)) >= limit:
            raise ReleaseError(f"$key has more than {limit} words.", key=VOCABULARY)
        try:
            words = unpack_words(arrays["words"])
        except UnicodeDecodeError as error:
            raise ReleaseError("$key is not valid UTF-8.", key=VOCABULARY) from error
        if len(set(words)) < len(words):
            raise ReleaseError("$key repeats a word.", key=VOCABULARY)
