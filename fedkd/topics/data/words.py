"""Split documents into the words that describe their topics."""

import html
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import chain
from typing import Any, Self

from fedkd.cache.memory import SizedCache
from fedkd.data.boilerplate import report_boilerplate, separate_boilerplate
from fedkd.data.samples import format_truncated
from fedkd.data.types.tokens import Tokens
from fedkd.errors import Notice
from fedkd.models.bow.terms import common_terms, merge_copies, people_per_term
from fedkd.models.coverage.suggestion import MULTILINGUAL
from fedkd.text import HTML_TAG, find_words, html_to_text
from fedkd.topics.config import PreprocessingConfig

# Splitting "won't" at its apostrophe would leave "won", which is also a real word. Contractions are
# therefore removed before a text is split. The stop list covers those typed without an apostrophe.
_CONTRACTION = re.compile(r"\b\w+n['’´` ]t\b|(?<=\w)['’´`](?:s|d|m|ll|re|ve)\b", re.IGNORECASE)
_WEB_MARKUP = re.compile(rf"https?://\S+|{HTML_TAG.pattern}")
_LONG_ENTITY = re.compile(r"&#\d{8,};?")  # no character, and `html.unescape` can fail on it
_STUMPS = "aren couldn didn doesn hadn hasn isn shouldn wasn weren wouldn"
_BARE_CONTRACTIONS = "didnt doesnt dont im isnt ive ll thats ve wasnt wont youre"
MIN_ENGLISH_WORD_LENGTH = 3
MIN_ENGLISH_SHARE = 0.05  # of such words; in English prose, about a third are stop words
MIN_CHECKED_WORDS = 500
MAX_CHECKED_TEXTS = 1000  # per source
MAX_CACHED_CHARACTERS = 2**28


@dataclass(frozen=True)
class Documents:
    """Documents in the two forms that topic models read.

    Attributes:
        texts: The texts without their boilerplate, for a sentence encoder.
        words: The words of each text in order, without stop words.
        people: The ID of each document's person. If empty, each document is another person's.
        boilerplate: The passages that :meth:`read` found in each text, or "" if it has none.
        token_counts: How often :meth:`read` met each word of the raw texts, with stop words.

    Example:
        >>> Documents.read(["The EU didn't vote."], PreprocessingConfig()).words
        [['eu', 'vote']]
    """

    texts: Sequence[str]
    words: Sequence[Sequence[str]]
    people: Sequence[str] = ()
    boilerplate: Sequence[str] = ()
    token_counts: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def read(
        cls, inputs: Sequence[Any], settings: PreprocessingConfig, people: Sequence[str] = ()
    ) -> Self:
        """Remove the HTML and boilerplate of one party's raw texts, and split the rest into words.

        A preprocessed document is a pair of its text and words, and is taken as it is.
        """
        documents = _cached_documents(tuple(inputs), settings, tuple(people))
        words = list(map(list, documents.words))  # Editing them must not affect other readers.
        counts = dict(documents.token_counts)
        return cls(list(documents.texts), words, documents.people, documents.boilerplate, counts)

    @classmethod
    def concat(cls, parts: Sequence[Documents]) -> Self:
        """Pool the documents of several parties. Each document then counts as another person's."""
        texts = [text for part in parts for text in part.texts]
        return cls(texts, [words for part in parts for words in part.words])

    def __len__(self) -> int:
        return len(self.texts)

    def frequencies(self, min_people: int = 1) -> dict[str, int]:
        """Return the number of documents with each word that at least ``min_people`` have used."""
        words = Tokens.from_lists(self.words)
        common = words.keep(people_per_term(words, self.people) >= min_people)
        return dict(sorted(zip(common.vocabulary, people_per_term(common).tolist(), strict=True)))

    def without_rare_words(self, min_people: int) -> Self:
        """Return the documents without the words that fewer than ``min_people`` have used."""
        common = common_terms(Tokens.from_lists(self.words), min_people, self.people)
        words = [[word for word in row if word in common] for row in self.words]
        return type(self)(self.texts, words, self.people)


def _read_documents(
    inputs: Sequence[Any], settings: PreprocessingConfig, people: Sequence[str]
) -> Documents:
    stop_words = _stop_words(settings)
    counts: Counter[str] = Counter()

    @cache  # This also makes all occurrences of a word share one string.
    def kept(word: str) -> str:
        return word if word not in stop_words and _is_word(word, settings.min_word_length) else ""

    def split(text: str) -> list[str]:
        tokens = split_text(text)
        counts.update(tokens)
        return list(filter(None, map(kept, tokens)))

    separated = separate_boilerplate(list(map(html_to_text, raw_texts(inputs))), people)
    texts = []
    words = []
    for item, (content, _) in zip(inputs, separated, strict=True):
        texts.append(content if isinstance(item, str) else html_to_text(item[0]))
        words.append(split(content) if isinstance(item, str) else item[1].split())
    boilerplate = tuple(text.boilerplate for text in separated)
    token_counts = {token: count for token, count in counts.items() if _is_word(token, 1)}
    authors = tuple(map(str, merge_copies(Tokens.from_lists(words), people)))
    return Documents(texts, words, authors, boilerplate, token_counts)


# A run's checks, each of a client's steps and the controls all read the same documents.
_cached_documents = SizedCache(
    _read_documents, lambda documents: sum(map(len, documents.texts)), MAX_CACHED_CHARACTERS
)


def raw_texts(inputs: Sequence[Any]) -> list[str]:
    """Return each document's text. A preprocessed document is a pair of its text and words.

    Example:
        >>> raw_texts(["It rains.", ("Dogs barked.", "dog bark")])
        ['It rains.', 'Dogs barked.']
    """
    return [item if isinstance(item, str) else item[0] for item in inputs]


def split_text(text: str) -> list[str]:
    """Return the lowercase words of a text, without English contractions, HTML tags or links.

    Example:
        >>> split_text("They won't say who won, but it's Ada's")
        ['they', 'say', 'who', 'won', 'but', 'it', 'ada']
    """
    text = html.unescape(_LONG_ENTITY.sub(" ", text))
    return find_words(_CONTRACTION.sub(" ", _WEB_MARKUP.sub(" ", text)))


def check_boilerplate(source: str, inputs: Sequence[Any], documents: Documents) -> Iterator[Notice]:
    """Say which passages :meth:`Documents.read` has found in the ``inputs`` of a ``source``."""
    advice = (
        "Preprocessed documents are read as they are, so these may become topics. Unless they "
        "are content, delete them from the texts and their words."
    )
    if all(isinstance(item, str) for item in inputs):
        advice = (
            "Topics ignore them, so that footers and forms do not become topics. If they are "
            "content, give each text's words in `topics.words_column`, which is read as it is."
        )
    return report_boilerplate(source, documents.boilerplate, advice)


def check_stop_words(
    settings: PreprocessingConfig, sources: Mapping[str, Sequence[Any]]
) -> Iterator[Notice]:
    """Warn about the sources whose raw texts the stop words miss, or leave English ones in.

    Args:
        settings: The stop words and the minimum word length.
        sources: Documents by the name of their source. Preprocessed ones are not checked.
    """
    stop_words = _stop_words(settings)
    is_english = settings.stop_words is True
    # Short English stop words such as "in" and "de" are common in other languages too. A user's own
    # list may rightly be narrow, so it only has to match at all.
    min_length = MIN_ENGLISH_WORD_LENGTH if is_english else 1
    min_share = MIN_ENGLISH_SHARE if is_english else 0.0
    english = _stop_words(PreprocessingConfig(stop_words=True))
    unmatched = []
    unfiltered = []
    for name, texts in sources.items():
        sampled = [t for t in texts[:: len(texts) // MAX_CHECKED_TEXTS + 1] if isinstance(t, str)]
        counts = Counter(chain.from_iterable(map(find_words, map(html_to_text, sampled))))
        words = {word: count for word, count in counts.items() if _is_word(word, min_length)}
        num_words = sum(words.values())
        num_matches = sum(words.get(word, 0) for word in stop_words)
        if num_words >= MIN_CHECKED_WORDS and num_matches <= min_share * num_words:
            unmatched.append(name)
        found = {w: words.get(w, 0) for w in english if len(w) >= MIN_ENGLISH_WORD_LENGTH}
        num_kept = sum(count for word, count in found.items() if word not in stop_words)
        # Another English list, such as NLTK's, differs from ours but removes most of the same text.
        if num_kept > max(MIN_ENGLISH_SHARE * num_words, sum(found.values()) / 2):
            unfiltered.append(name)
    if stop_words and unfiltered:
        text = (
            "`topics.preprocessing.stop_words` replaces the English list, so the function words of "
            f"{format_truncated(unfiltered)} may fill the topics. Add scikit-learn's "
            "`ENGLISH_STOP_WORDS` to your list, or remove the key."
        )
        yield Notice(text, code="english_stop_words", sources=unfiltered)
    if stop_words and unmatched:
        text = (
            f"The {'English' if is_english else 'listed'} stop words match almost no word of "
            f"{format_truncated(unmatched)}, so function words may fill the topics. List those of "
            "the texts' language in `topics.preprocessing.stop_words`, or set it to false. If the "
            f"sites differ in language, also set `topics.encoder = {MULTILINGUAL!r}`."
        )
        yield Notice(text, code="stop_words_mismatch", sources=unmatched)


def _stop_words(settings: PreprocessingConfig) -> set[str]:
    from sklearn.feature_extraction.text import ENGLISH_STOP_WORDS  # noqa: PLC0415  # slow import

    english = (*ENGLISH_STOP_WORDS, _STUMPS, _BARE_CONTRACTIONS)
    listed = english if settings.stop_words is True else settings.stop_words or ()
    return set(find_words(" ".join(listed)))


def _is_word(word: str, min_length: int) -> bool:
    """Return whether a token has a letter and is long enough."""
    return len(word) >= min_length and any(map(str.isalpha, word))
