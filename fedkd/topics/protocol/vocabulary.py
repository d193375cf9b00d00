"""Agreeing on a vocabulary: the word counts that clients release, and what is made of them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass
from typing import Literal

import numpy as np

from fedkd._utils.arrays import GenericArray, UInt8Array
from fedkd.errors import QuorumError, expected
from fedkd.privacy import laplace_threshold
from fedkd.privacy.accountant import PrivacyEvent
from fedkd.privacy.keystream import NoiseStream
from fedkd.scenario.topics import TopicsConfig, VocabularyConfig
from fedkd.topics.data.vocabulary import Vocabulary
from fedkd.topics.protocol.encoding import MAX_VOCAB_SIZE

VocabularyStrategy = Literal["threshold", "union", "public"]
SEPARATOR = b"\n"
TOP_WORDS = 10  # by which a topic is shown
SINGLE_CLIENT_WORDS_WARNING = (
    f"that one client alone tells are left out, for there are more than {MAX_VOCAB_SIZE:,} in all: "
    "topics.vocabulary.max_size = 20000 keeps the commonest instead"
)


@dataclass(frozen=True)
class WordNoise:
    """Laplace noise and threshold that make a list of word counts (ε, δ)-private for one document.

    A document counts for its first ``max_words_per_doc`` different words alone.
    """

    epsilon: float
    delta: float
    max_words_per_doc: int

    @property
    def threshold(self) -> float:
        """The least noisy count with which a word is released."""
        return laplace_threshold.threshold(self.epsilon, self.delta, self.max_words_per_doc)

    @property
    def stream_id(self) -> str:
        """Identifier of these parameters in the noise stream; changing it changes the noise."""
        return (
            f"WordNoise(epsilon={self.epsilon}, delta={self.delta}, cap={self.max_words_per_doc})"
        )

    @property
    def event(self) -> PrivacyEvent:
        """What one list costs, for the accountant."""
        return laplace_threshold.event(self.epsilon, self.delta)


def document_frequencies(
    texts: Sequence[str], max_words_per_doc: int | None = None
) -> Counter[str]:
    """Return in how many texts each word occurs; a text counts for its first ``max_words_per_doc`` words."""
    counts: Counter[str] = Counter()
    for text in texts:
        counts.update(list(dict.fromkeys(text.split()))[:max_words_per_doc])
    return counts


def release_word_counts(
    texts: Sequence[str],
    *,
    min_df: int,
    noise: tuple[WordNoise, NoiseStream] | None = None,
) -> dict[str, int]:
    """Return the words that may leave a client, with the number of its documents that hold them.

    With noise, words and counts together are (ε, δ)-differentially private for one document; the
    proof stands in :mod:`fedkd.privacy.laplace_threshold`.

    Args:
        texts: the private documents, words with blanks between them.
        min_df: documents that must hold a word, by its count as released.
        noise: what the list may cost, and the stream that the noise is drawn from; None for exact
            counts.
    """
    counts = document_frequencies(texts, None if noise is None else noise[0].max_words_per_doc)
    names, floor = sorted(counts), float(max(min_df, 1))
    values = np.array([counts[name] for name in names], np.float64)
    if noise is not None:
        settings, stream = noise
        values = laplace_threshold.add_noise(
            values, settings.epsilon, settings.max_words_per_doc, stream
        )
        floor = max(floor, settings.threshold)
    return {name: round(v) for name, v in zip(names, values.tolist(), strict=True) if v >= floor}


def build_vocabulary(
    counts: Sequence[Mapping[str, int]],
    public: Sequence[str],
    *,
    num_documents: int,
    strategy: VocabularyStrategy = "threshold",
    min_df: int = 5,
    max_df: float = 1.0,
    max_size: int | None = None,
) -> Vocabulary:
    """Return the words that all clients will use, in lexicographic order.

    Args:
        counts: each client's words with their document counts.
        public: the public documents.
        num_documents: how many there are in all, private and public.
        strategy: ``threshold`` keeps words by their documents, ``public`` by the public ones alone;
            ``union`` every released or public word.
        min_df: documents that must hold a word, but for ``union``.
        max_df: largest share of those documents that may hold it, but for ``union``.
        max_size: how many of the commonest words are kept.
    """
    public_counts = document_frequencies(public)
    total: Counter[str] = Counter(public_counts)
    if strategy == "public":
        counts, num_documents = (), len(public)
    for released in counts:
        total.update(released)
    words = set(total)
    if strategy != "union":
        words = {w for w, count in total.items() if min_df <= count <= max_df * num_documents}
    words = _commonest(words, total, counts, public_counts.keys(), max_size)
    return Vocabulary(tuple(sorted(words)))


def _commonest(
    words: Set[str],
    total: Mapping[str, int],
    counts: Sequence[Mapping[str, int]],
    public: Set[str],
    size: int | None,
) -> set[str]:
    """Return the ``size`` words with the largest totals.

    Words that one client alone tells may take its share of the places and no more, as long as there
    are others: it could make up any number, and count them in all of its documents.
    """
    ranked = sorted(words, key=lambda word: (-total[word], word))
    if size is None or len(ranked) <= size:
        return set(ranked)
    holders = Counter(word for told in counts for word in told)
    teller = {
        word: client
        for client, told in enumerate(counts)
        for word in told
        if holders[word] == 1 and word not in public
    }
    places = Counter(dict.fromkeys(range(len(counts)), max(size // max(len(counts), 1), 1)))
    first, later = list[str](), list[str]()
    for word in ranked:
        client = teller.get(word)
        if client is not None:
            places[client] -= 1
        (first if client is None or places[client] >= 0 else later).append(word)
    return set((first + later)[:size])


def build_shared_vocabulary(
    counts: Mapping[str, Mapping[str, int]],
    sizes: Mapping[str, int],
    public: Sequence[str],
    topics: TopicsConfig,
) -> tuple[Vocabulary, tuple[str, ...], int]:
    """Return the vocabulary for all clients, who told none of its words, and how many it lacks.

    It lacks the words that one client alone tells where it would have more than a release can: a
    client could make up any number, and end the run.

    Args:
        counts: the words of each client with their document counts.
        sizes: private documents of each client.
        public: the public documents.
        topics: how to agree, and the student that must learn so many topics.

    Raises:
        QuorumError: too few words for the student's topics, or too many for a release.
    """
    # A count beyond a client's documents would push everybody's word over the share allowed.
    capped = [
        {word: min(count, sizes[client]) for word, count in words.items()}
        for client, words in counts.items()
    ]
    rule = topics.vocabulary
    vocabulary = build_vocabulary(
        capped,
        public,
        num_documents=len(public) + sum(sizes[client] for client in counts),
        strategy=rule.strategy,
        min_df=rule.min_df,
        max_df=rule.max_df,
        max_size=rule.max_size,
    )
    found = len(vocabulary.words)
    if found > MAX_VOCAB_SIZE:
        holders = Counter(word for words in capped for word in words)
        common = document_frequencies(public).keys() | {w for w, n in holders.items() if n > 1}
        vocabulary = Vocabulary(tuple(word for word in vocabulary.words if word in common))
    silent = tuple(
        client
        for client in counts
        if rule.strategy != "public" and not set(vocabulary.words) & set(counts[client])
    )
    least, count, more = topics.student.num_topics or 20, len(vocabulary.words), _more_words(rule)
    for wrong, relation, remedy in (
        (count < TOP_WORDS, f"be at least {TOP_WORDS}, as each topic lists", more),
        (count < least, f"be at least num_topics={least}", f"fewer topics, or {more}"),
        (
            count > MAX_VOCAB_SIZE,
            f"be at most {MAX_VOCAB_SIZE:,}",
            "topics.vocabulary.max_size = 20000",
        ),
    ):
        if wrong:
            raise QuorumError(expected("agreed words", count, relation, remedy))
    return vocabulary, silent, found - count


def _more_words(rule: VocabularyConfig) -> str:
    """Return what would let more words be agreed on."""
    told = "a smaller topics.vocabulary.min_client_df"
    if rule.epsilon is not None:
        told = "a larger topics.vocabulary.epsilon"
    least = "a smaller topics.vocabulary.min_df"
    if rule.strategy == "public":
        return f"{least}, or a larger topics.public_fraction"
    return told if rule.strategy == "union" else f"{least}, or {told}"


def pack_words(words: Sequence[str]) -> UInt8Array:
    """Return words as bytes for a release."""
    return np.frombuffer(SEPARATOR.join(w.encode() for w in words), np.uint8)


def unpack_words(packed: GenericArray) -> list[str]:
    """Return the words of :func:`pack_words`; raises UnicodeDecodeError for other bytes."""
    data = np.asarray(packed, np.uint8).tobytes()
    return [word.decode() for word in data.split(SEPARATOR)] if data else []
