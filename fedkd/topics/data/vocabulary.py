"""Select the vocabulary of a topic model, and count its words in documents."""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import fsum
from typing import Any, Self

import numpy as np
import regex
from scipy.sparse import csr_array

from fedkd._utils.arrays import Float32Array, FloatArray, GenericArray
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, Notice, ReleaseError
from fedkd.models.coverage.suggestion import MULTILINGUAL
from fedkd.text import MAX_WORD_BYTES
from fedkd.topics.config import TOP_WORDS, VocabularyConfig
from fedkd.topics.data.words import MIN_CHECKED_WORDS, Documents

MIN_OVERLAP = 0.5  # Two samples of one corpus share more, even if one has only 100 short texts.
# Tweets in two of eight languages overlap by less in 25 of 28 pairs, with a median of 0.07. Sites
# that each have one intent of SNIPS, in one language, have a median of 0.2.
MIN_LANGUAGE_OVERLAP = 0.15
MIN_SHARED_WORDS = 1 / 3  # of the vocabulary that the pooled documents would have
# Reports and terminals show the topics' words. fedkd's tokenizer never returns these characters,
# which HTML or Markdown would interpret, or which reorder or separate the text.
_MARKUP = regex.compile(r"[<>\[\]`|*$\\\s\p{Cc}\p{Bidi_Control}]|://")


@dataclass(frozen=True, eq=False)
class Vocabulary:
    """An ordered set of words. Word ``i`` is column ``i`` of a bag-of-words matrix.

    Attributes:
        words: The words.
        idf: Their inverse document frequencies, shape (vocab_size,).

    Example:
        >>> vocabulary = Vocabulary.of({"goal": 2, "match": 1}, num_documents=2)
        >>> vocabulary.count([["match", "pitch", "match"]]).toarray()
        array([[0., 2.]], dtype=float32)
    """

    words: tuple[str, ...]
    idf: Float32Array

    @classmethod
    def of(cls, frequencies: Mapping[str, int], num_documents: int) -> Self:
        """Sort the words, and give each the smoothed IDF of scikit-learn's ``TfidfVectorizer``."""
        words = tuple(sorted(frequencies))
        counts = np.array([frequencies[word] for word in words], np.float64)
        return cls(words, np.asarray(1 + np.log((1 + num_documents) / (1 + counts)), np.float32))

    def to_arrays(self) -> dict[str, FloatArray]:
        """Return the "words" as UTF-8 bytes with a newline between them, and their "idf"."""
        data = np.frombuffer("\n".join(self.words).encode(), np.uint8)
        return {"words": data.astype(np.float32), "idf": self.idf}

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, GenericArray]) -> Self:
        """Invert :meth:`to_arrays`, or raise ``ReleaseError`` if untrusted arrays are invalid."""
        data = np.asarray(arrays["words"], np.float64).clip(0, 255).astype(np.uint8)
        words = tuple(data.tobytes().decode(errors="replace").split("\n"))
        idf = np.asarray(arrays["idf"], np.float32)
        is_valid = all(map(is_valid_word, words)) and len(set(words)) == len(words)
        if not (is_valid and idf.shape == (len(words),) and idf.min() > 0):
            message = "$key must list distinct words without markup, each with a positive IDF."
            raise ReleaseError(message, key="vocabulary")
        return cls(words, idf)

    def __len__(self) -> int:
        return len(self.words)

    def count(self, documents: Sequence[Sequence[str]]) -> csr_array:
        """Return float32 word counts with sorted column indices, shape (num_docs, vocab_size)."""
        from sklearn.feature_extraction.text import CountVectorizer  # noqa: PLC0415  # slow import

        if not (documents and self.words):
            return csr_array(np.zeros((len(documents), len(self)), np.float32))
        vectorizer = CountVectorizer(analyzer=list, vocabulary=self.words, dtype=np.float32)
        counts: csr_array = csr_array(vectorizer.transform(documents))
        return counts

    def tfidf(self, counts: csr_array) -> csr_array:
        """Weight counts of shape (num_docs, vocab_size) by the IDF, and give each row length 1."""
        weighted = csr_array(counts * self.idf.astype(np.float64))
        norms = np.sqrt(weighted.power(2).sum(axis=1))
        scaled: Any = weighted / np.where(norms > 0, norms, 1)[:, None]
        vectors: csr_array = csr_array(scaled, dtype=np.float32)
        return vectors


def is_valid_word(word: str) -> bool:
    """Return whether a word fits into the messages, and is safe to display."""
    return 0 < len(word.encode()) <= MAX_WORD_BYTES and not _MARKUP.search(word)


def select_vocabulary(
    private: Mapping[str, int], num_private: int, public: Documents, config: VocabularyConfig
) -> Vocabulary:
    """Select the most frequent words that are neither too rare nor too common.

    Args:
        private: The number of private documents with each word, summed over the clients.
        num_private: The number of private documents behind these counts.
        public: The public documents, whose words count too.
        config: The limits on the frequencies and on the size.

    Raises:
        DataError: If too few words remain to describe a topic.
    """
    total = Counter(private) + Counter(public.frequencies())
    num_documents = num_private + len(public)
    limit = config.max_df * num_documents
    least = config.min_documents
    words = [w for w, count in total.items() if least <= count <= limit and is_valid_word(w)]
    words.sort(key=lambda word: (-total[word], word))
    if len(words) < TOP_WORDS:
        remedy = "add public documents" if config.strategy == "public" else "`min_client_df`"
        raise DataError(
            f"Only $value words pass the limits of $key, but a topic needs {TOP_WORDS}.",
            key="topics.vocabulary",
            value=len(words),
            code="vocabulary_too_small",
            hint=f"Raise its `max_df`, or lower its `min_df` and {remedy}.",
        )
    return Vocabulary.of({word: total[word] for word in words[: config.max_size]}, num_documents)


def pooled_vocabulary(
    documents: Documents, config: VocabularyConfig, shared: Vocabulary
) -> Vocabulary:
    """Select the vocabulary that all documents would have in one place, with no word withheld.

    The full counts can exceed ``max_df`` where the clients' partial ones do not. If that leaves too
    few words, the federation's ``shared`` vocabulary is returned.
    """
    try:
        return select_vocabulary({}, 0, documents, config)
    except DataError:
        return shared


def check_withheld_words(
    documents: Documents, config: VocabularyConfig, shared: Vocabulary
) -> Iterator[Notice]:
    """Warn if the ``shared`` vocabulary has under a third of the pooled ``documents``' own.

    Only a simulation can know this, since no client releases its rare words.
    """
    pooled = pooled_vocabulary(documents, config, shared)
    count = len(set(shared.words) & set(pooled.words))
    if count < MIN_SHARED_WORDS * len(pooled):
        remedy = (
            "Add public documents, or remove `topics.vocabulary.strategy`, so that the sites add "
            "their words that reach `min_client_df`."
            if config.strategy == "public"
            else "Each site withholds its rare words. If the sites accept that rarer ones leave "
            f"them, lower `topics.vocabulary.min_client_df` (now {config.min_client_df}), and "
            "`privacy.min_document_frequency` if that is higher."
        )
        yield Notice(
            f"Only {count:,} of the {len(pooled):,} words that the pooled documents would use are "
            f"shared, so the topics may be poor. {remedy}",
            code="withheld_words",
            shareable=f"Most words are missing from the vocabulary. {remedy}",
            count=count,
        )


def check_languages(sites: Mapping[str, Documents]) -> Iterator[Notice]:
    """Warn if the sites fall into groups that share almost no words, as with different languages.

    Stop words count here, because sites with different themes in one language still share those.
    Only a simulation can know this, since a server may only get the sum of the sites' counts.
    """
    unvisited = {
        name: documents.token_counts
        for name, documents in sites.items()
        if sum(documents.token_counts.values()) >= MIN_CHECKED_WORDS
    }
    # Collect the first site and all that are linked to it, directly or through others.
    linked = list(unvisited)[:1]
    counts = [unvisited.pop(name) for name in linked]
    while counts:
        own = counts.pop()
        for name in list(unvisited):
            if _overlap(own, unvisited[name]) >= MIN_LANGUAGE_OVERLAP:
                linked.append(name)
                counts.append(unvisited.pop(name))
    if unvisited:
        largest = max(
            _overlap(sites[name].token_counts, other)
            for name in linked
            for other in unvisited.values()
        )
        advice = (
            "If their languages differ, the topics will follow the language and not the theme, so "
            f"set `topics.encoder = {MULTILINGUAL!r}`. If only their themes differ, ignore this."
        )
        yield Notice(
            f"The texts of {format_truncated(linked)} share at most {largest:.0%} of their word "
            f"distribution with those of {format_truncated(list(unvisited))}. {advice}",
            code="different_languages",
            shareable=f"Some sites share almost no words. {advice}",
            groups=[linked, list(unvisited)],
        )


def _overlap(first: Mapping[str, int], second: Mapping[str, int]) -> float:
    """Return the mass that two word distributions share: 1 minus their total variation distance."""
    first_total = max(1, sum(first.values()))
    second_total = max(1, sum(second.values()))
    shared = first.keys() & second.keys()
    return fsum(min(first[word] / first_total, second[word] / second_total) for word in shared)


def check_overlap(private: Mapping[str, int], public: Documents) -> Iterator[Notice]:
    """Warn if the public documents use the clients' words too differently to distill on them.

    Both distributions are taken over the clients' common words.

    Args:
        private: The number of private documents with each word. If it is empty, nothing is known.
        public: The public documents.
    """
    frequencies = public.frequencies()
    overlap = _overlap(private, {w: frequencies.get(w, 0) for w in private}) if private else 1
    if overlap < MIN_OVERLAP:
        text = (
            f"The public documents share only {overlap:.0%} of the sites' word distribution, so "
            "the student will miss their themes. Use more or more similar public documents, or set "
            "`algorithm.name = 'topic-clusters'`, which needs none."
        )
        yield Notice(text, code="unlike_public_documents")
