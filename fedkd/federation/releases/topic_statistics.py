"""The additive releases of a topic model that is queried with words. None of them has DP.

:class:`WordAnswers` carries the teacher's knowledge. Under secure aggregation, :class:`TopicWords`
and :class:`WordFrequencies` first replace each client's list of word counts.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, Literal

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.errors import PolicyError, ReleaseError
from fedkd.federation.protocol.fields import Fields
from fedkd.federation.releases.base import WITHOUT_MECHANISM, Arrays, Protections
from fedkd.federation.releases.generators import SketchStatistic
from fedkd.federation.releases.statistic import (
    PrivateData,
    Query,
    Shapes,
    Statistic,
    TopicTeacher,
)
from fedkd.generators import WordSketch
from fedkd.generators.word_sketch import MAX_CAPACITY, MAX_CLIENT_WORDS
from fedkd.topics.config import MAX_QUERIED_WORDS
from fedkd.topics.data.vocabulary import Vocabulary

WEIGHT_PER_DOCUMENT = 2**14  # Finer rounding would overflow a masked sum of fewer documents.
SKETCH = WordSketch(MAX_CLIENT_WORDS, MAX_CAPACITY)


class TopicWords(SketchStatistic):
    """A client's 2,000 most frequent words in a :class:`~fedkd.generators.WordSketch`."""

    name: Literal["topic_words"] = "topic_words"

    reveals: ClassVar[str] = (
        "the most frequent words of private documents, each found in at least "
        "`topics.vocabulary.min_client_df` of them"
    )

    def sketch(self, query: Query) -> WordSketch:
        """Return the largest sketch."""
        return SKETCH

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Insert the words in descending order of document frequency."""
        counts = _teacher(data).frequent_words()
        return {"sketch": SKETCH.encode(sorted(counts, key=lambda word: (-counts[word], word)))}


class _VocabularyStatistic(Statistic):
    """A statistic about the words that the server lists in the parameter "vocabulary"."""

    protected_by: ClassVar[Protections] = WITHOUT_MECHANISM
    parameter_names = ("vocabulary",)
    max_words: ClassVar[int]

    def parameters(self, vocabulary: Vocabulary) -> Fields:
        """Return the request fields from which clients rebuild ``vocabulary``."""
        return {"vocabulary": "\n".join(vocabulary.words)}

    def vocabulary(self, query: Query) -> Vocabulary:
        """Rebuild the server's vocabulary, or raise ``PolicyError`` if it is invalid."""
        text: Any = query.parameters.get("vocabulary")
        words = text.split("\n", self.max_words) if isinstance(text, str) else []
        if not 0 < len(set(words)) == len(words) <= self.max_words:
            message = f"$key must list 1 to {self.max_words} distinct words."
            raise PolicyError(message, key="vocabulary", code="invalid_plan")
        return Vocabulary(tuple(words))


class WordFrequencies(_VocabularyStatistic):
    """The document frequency of each candidate for the vocabulary, or 0 if the word is rare."""

    name: Literal["word_frequencies"] = "word_frequencies"

    reveals: ClassVar[str] = (
        "how many private documents contain each of the server's words, except for words in fewer "
        "than `topics.vocabulary.min_client_df`"
    )
    max_words = 2 * MAX_CAPACITY

    def shapes(self, query: Query) -> Shapes:
        """Declare one count per word."""
        return {"frequencies": (len(self.vocabulary(query).words),)}

    def sensitivity(self, query: Query) -> float:
        """Return the norm of a document with every word. No DP guarantee rests on it."""
        return float(np.sqrt(self.max_words))

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Look up the server's words."""
        counts = _teacher(data).frequent_words()
        return {"frequencies": np.array([counts.get(w, 0) for w in self.vocabulary(query).words])}


class WordAnswers(_VocabularyStatistic):
    """A teacher's word distribution for each word, weighted by the client's use of that word.

    See :func:`fedkd.topics.word_queries.word_query_responses`.
    """

    name: Literal["word_answers"] = "word_answers"

    reveals: ClassVar[str] = (
        "the topic model's word distribution for each of the server's words, weighted by the "
        "word's count. This reveals about as much as the model's topic-word matrix and the word "
        "counts; words in fewer than `topics.vocabulary.min_client_df` private documents are left "
        "out"
    )
    max_words = MAX_QUERIED_WORDS
    # Each seed has its own teacher, and public documents give it its own vocabulary.
    allows_query_per_seed = True

    def shapes(self, query: Query) -> Shapes:
        """Declare one row per query and one column per predicted word."""
        size = len(self.vocabulary(query).words)
        return {"answers": (size, size)}

    def sensitivity(self, query: Query) -> float:
        """Return the total weight of one document. No DP guarantee rests on it."""
        return WEIGHT_PER_DOCUMENT

    def compute(self, data: PrivateData, query: Query) -> Mapping[str, AnyArray]:
        """Query the teacher, and round its responses."""
        responses = _teacher(data).query_words(self.vocabulary(query))
        return {"answers": np.rint(WEIGHT_PER_DOCUMENT * responses).astype(np.int64)}

    def check(self, arrays: Arrays, query: Query, num_samples: int) -> None:
        """Reject responses that would cancel other clients', or outweigh the client's documents."""
        responses = np.asarray(arrays["answers"], np.float64)
        limit = 2 * WEIGHT_PER_DOCUMENT * num_samples  # Rounding at most doubles a value.
        if responses.min() < 0 or responses.sum() > limit:
            message = f"$key must be non-negative, with a sum of at most {limit}."
            raise ReleaseError(message, key="answers")


def _teacher(data: PrivateData) -> TopicTeacher:
    if data.topic_teacher is None:
        raise PolicyError("This client has no topic model to query with words.", key="statistic")
    return data.topic_teacher
