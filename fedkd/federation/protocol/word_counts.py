"""Build a shared vocabulary from the clients' word counts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence, Set

import regex

from fedkd.data.samples import format_truncated
from fedkd.errors import Notice, QuorumError
from fedkd.federation.protocol.topic_encoding import TOP_WORDS
from fedkd.topics.config import DEFAULT_NUM_TOPICS, MAX_VOCAB_SIZE, TopicsConfig, VocabularyConfig
from fedkd.topics.data.vocabulary import Vocabulary

# Reports, charts and terminals show the topics' words. fedkd's tokenizer never returns these
# characters, which HTML, Markdown or Matplotlib would interpret, or which reorder the text.
_MARKUP = regex.compile(r"[<>\[\]`|*$\\\p{Bidi_Control}]|://")


def document_frequencies(texts: Sequence[str]) -> Counter[str]:
    """Count the documents containing each word."""
    counts: Counter[str] = Counter()
    for text in texts:
        counts.update(list(dict.fromkeys(text.split())))
    return counts


def release_word_counts(texts: Sequence[str], *, min_df: int) -> dict[str, int]:
    """Return the words and exact document frequencies that a client may send to the server.

    Args:
        texts: Private documents as space-separated tokens.
        min_df: Minimum document frequency of a released word.
    """
    counts = document_frequencies(texts)
    return {word: counts[word] for word in sorted(counts) if counts[word] >= min_df}


def build_vocabulary(
    counts: Sequence[Mapping[str, int]],
    public: Sequence[str],
    config: VocabularyConfig,
    num_documents: int,
) -> Vocabulary:
    """Select a sorted vocabulary from client and public document frequencies.

    Args:
        counts: Document frequencies released by each client.
        public: Public documents.
        config: Selection strategy and frequency limits.
        num_documents: Total number of private and public documents.
    """
    public_counts = document_frequencies(public)
    total: Counter[str] = Counter(public_counts)
    if config.strategy == "public":
        counts = ()
        num_documents = len(public)
    for released in counts:
        total.update(released)
    words = set(total)
    if config.strategy != "union":
        words = {w for w, n in total.items() if config.min_df <= n <= num_documents}
    words = _most_frequent(words, total, counts, public_counts.keys(), config.max_size)
    return Vocabulary(tuple(sorted(words)))


def _most_frequent(
    words: Set[str],
    total: Mapping[str, int],
    counts: Sequence[Mapping[str, int]],
    public: Set[str],
    size: int | None,
) -> set[str]:
    """Return the ``size`` most frequent words, limiting the influence of any single client.

    A malicious client could invent frequent words. Each client therefore gets an equal quota for
    words that no other source reports, and words beyond that quota are ranked last.
    """
    ranked = sorted(words, key=lambda word: (-total[word], word))
    if size is None or len(ranked) <= size:
        return set(ranked)
    support = Counter(word for released in counts for word in released)
    sole_source = {
        word: client
        for client, released in enumerate(counts)
        for word in released
        if support[word] == 1 and word not in public
    }
    quota = Counter(dict.fromkeys(range(len(counts)), max(size // max(len(counts), 1), 1)))
    preferred = list[str]()
    overflow = list[str]()
    for word in ranked:
        client = sole_source.get(word)
        if client is not None:
            quota[client] -= 1
        (preferred if client is None or quota[client] >= 0 else overflow).append(word)
    return set((preferred + overflow)[:size])


def build_shared_vocabulary(
    counts: Mapping[str, Mapping[str, int]],
    sizes: Mapping[str, int],
    public: Sequence[str],
    topics: TopicsConfig,
) -> tuple[Vocabulary, tuple[Notice, ...]]:
    """Build and validate the vocabulary shared by all clients, and return it with any warnings.

    If it exceeds ``MAX_VOCAB_SIZE``, words reported by only one client are dropped, so that a
    malicious client cannot abort the run by inventing words. A client's words with markup
    are always dropped.

    Args:
        counts: Document frequencies released by each client.
        sizes: Number of private documents of each client.
        public: Public documents.
        topics: The scenario's ``[topics]`` table.

    Raises:
        QuorumError: If the vocabulary is too small for the student or too large to encode.
    """
    # Cap the counts, or one client could remove any word by inflating it beyond the total size.
    capped = [
        {
            word: min(count, sizes[client])
            for word, count in words.items()
            if not _MARKUP.search(word)
        }
        for client, words in counts.items()
    ]
    config = topics.effective_vocabulary
    num_documents = len(public) + sum(sizes[client] for client in counts)
    vocabulary = build_vocabulary(capped, public, config, num_documents)
    full_size = len(vocabulary.words)
    warnings = []
    if full_size > MAX_VOCAB_SIZE:
        support = Counter(word for words in capped for word in words)
        common = document_frequencies(public).keys() | {w for w, n in support.items() if n > 1}
        vocabulary = Vocabulary(tuple(word for word in vocabulary.words if word in common))
        dropped = full_size - len(vocabulary.words)
        warnings.append(
            Notice(
                f"Dropped {dropped:,} words reported by only one client to fit the vocabulary "
                "limit. Set `topics.vocabulary.max_size` to keep the most frequent words instead.",
                code="single_client_words",
                count=dropped,
            )
        )
    size = len(vocabulary.words)
    minimum = max(TOP_WORDS, topics.student.num_topics or DEFAULT_NUM_TOPICS)
    if size < minimum:
        raise QuorumError(
            f"The shared vocabulary has only {size} words, but the student needs {minimum}.",
            code="vocabulary_too_small",
            hint=_hint(config),
        )
    if size > MAX_VOCAB_SIZE:
        raise QuorumError(
            f"The shared vocabulary has {size:,} words, but the limit is {MAX_VOCAB_SIZE:,}.",
            code="vocabulary_too_large",
            hint="Set `topics.vocabulary.max_size`, for example to 20000.",
        )
    unused = [client for client in counts if counts[client].keys().isdisjoint(vocabulary.words)]
    if unused and config.strategy != "public":
        message = f"The vocabulary has no words from {format_truncated(unused)}. {_hint(config)}"
        warnings.append(Notice(message, code="no_words_contributed", clients=unused))
    return vocabulary, tuple(warnings)


def _hint(config: VocabularyConfig) -> str:
    if config.strategy == "public":
        return "Lower `topics.vocabulary.min_df` or increase `topics.public_fraction`."
    alternative = "" if config.strategy == "union" else " or `topics.vocabulary.min_df`"
    return f"Lower `topics.vocabulary.min_client_df`{alternative}."
