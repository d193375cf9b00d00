"""The terms of a text, and how a word that too few people use is reduced to a shared stem.

A client's word list, its statistics and its bag-of-words teacher all read private texts through
:func:`generalize`. Every term that it returns is used by enough people, and a rare word leaves at
most one of them. Keeping all of a word's common character n-grams would be more accurate, but a
server could chain their overlaps, and so spell a name that only one person uses.
"""

from collections import Counter
from collections.abc import Container, Hashable, Sequence
from itertools import compress, count

import numpy as np
import regex

from fedkd._utils.arrays import BoolArray, Int64Array, IntegerArray
from fedkd.data.types.tokens import Tokens, slices
from fedkd.text import MAX_WORD_BYTES, UNSPACED, UNSPACED_RUN

# Only a word of letters has parts. Those of a number or an ID would say nothing about its meaning.
LETTERS = regex.compile(rf"[\p{{L}}--{UNSPACED}][^\p{{N}}_]*", regex.V1)
MAX_LETTERS = 32  # of a word that are split into parts, which bounds the work on a long one
STEM_LENGTHS = range(8, 1, -1)  # in characters, the most specific first
MIN_STOCK_PHRASE_COPIES = 10


def is_of_letters(token: str) -> bool:
    """Return whether a token matches ``LETTERS``. Most do not need the slow pattern."""
    return (token.isascii() and token.isalpha()) or LETTERS.fullmatch(token) is not None


def find_terms(texts: Sequence[str]) -> Tokens:
    """Return each text's tokens, and the pairs of characters in scripts without spaces.

    A token that would not fit into a word list is cut off.

    >>> find_terms(["Goal! 足球赛"]).to_lists()
    [['goal', '!', '足', '球', '足球', '赛', '球赛']]
    """
    terms = Tokens.of(texts)
    words = terms.vocabulary
    is_unspaced = np.array([not w.isascii() and bool(UNSPACED_RUN.fullmatch(w)) for w in words])
    if is_unspaced.any():
        is_unspaced = is_unspaced.take(terms.ids)
        seconds = terms.neighbors()
        seconds = seconds[is_unspaced[seconds] & is_unspaced[seconds - 1]]
        pairs = terms.bigrams(seconds, "")
        ids = np.insert(terms.ids, seconds + 1, len(words) + pairs.ids)
        terms = Tokens([*words, *pairs.vocabulary], ids, terms.offsets + pairs.offsets)
    return terms.rename(map(_truncate, terms.vocabulary))


def merge_copies(documents: Tokens, people: Sequence[Hashable] = ()) -> list[Hashable]:
    """Return each text's person, where all copies of a text are the person of its first copy.

    Exports repeat rows, and people resubmit or forward texts. Counted as several people, the copies
    would carry a name past every threshold. Only a stock phrase such as "no complaints" has ten
    copies or more. Those keep their people, because its words may be all that a model can learn.

    Args:
        documents: The terms of each text, before any rare ones are removed.
        people: Each text's person. By default, each text is another person's.

    Example:
        >>> merge_copies(Tokens.of(["call Ada", "call Bo", "Call  ada"]))
        [0, 1, 0]
    """
    keys = [documents.ids[text].tobytes() for text in slices(documents.offsets)]
    copies = Counter(keys)
    first: dict[bytes, Hashable] = {}
    return [
        first.setdefault(key, person) if copies[key] < MIN_STOCK_PHRASE_COPIES else person
        for key, person in zip(keys, people or range(len(keys)), strict=True)
    ]


def people_per_term(documents: Tokens, groups: Sequence[Hashable] = ()) -> Int64Array:
    """Count the people whose documents have each term, shape (vocabulary_size,).

    By default, each document is another person's.

    >>> people_per_term(Tokens.of(["a a b", "a", "a"]), groups=["ann", "ann", "bo"]).tolist()
    [2, 1]
    """
    terms, _ = _find_uses(documents, groups)
    return np.bincount(terms, minlength=len(documents.vocabulary))


def common_terms(
    documents: Tokens, min_frequency: int, groups: Sequence[Hashable] = ()
) -> set[str]:
    """Return the terms in the documents of at least ``min_frequency`` people.

    >>> common_terms(Tokens.of(["a b", "b c", "c"]), 2, groups=["ann", "ann", "bo"])
    {'c'}
    """
    is_common = people_per_term(documents, groups) >= min_frequency
    return set(compress(documents.vocabulary, is_common.tolist()))


def generalize(documents: Tokens, min_people: int, people: Sequence[Hashable] = ()) -> list[str]:
    """Map each term to itself if enough people use it, and a rarer word to a stem that they share.

    A stem is any part of a word, since languages inflect at either end. The longest ones are tried
    first. This is generalization and suppression, as for k-anonymity (Sweeney, 2002).

    Args:
        documents: The terms of each text.
        min_people: The number of people whose texts must have a term after the mapping.
        people: Each text's person, as in :func:`merge_copies`.

    Returns:
        What each term of the vocabulary becomes: "" if it is too rare, and has no shared stem.

    Example:
        >>> generalize(Tokens.of(["card declined", "card declining Ada"]), min_people=2)
        ['card', 'declin', 'declin', '']
    """
    words = documents.vocabulary
    terms, users = _find_uses(documents, merge_copies(documents, people))
    num_users = np.bincount(terms, minlength=len(words))
    is_common = num_users >= min_people
    names = [word if kept else "" for word, kept in zip(words, is_common.tolist(), strict=True)]
    is_pending = ~is_common
    is_pending[is_pending] = list(map(is_of_letters, compress(words, is_pending.tolist())))
    if not is_pending.any():
        return names
    parts = _Parts(words, is_pending | is_common)
    for length in STEM_LENGTHS:
        is_needed = is_pending[terms]
        terms, users = terms[is_needed], users[is_needed]
        is_known = parts.mark_whole(is_common, length)
        choosers, stems, starts = parts.choose(is_pending, length, num_users, is_known)
        # Count only the people who chose a stem. If others merely have it inside their words, its
        # presence in a list would be due to one person.
        stem_of_word = np.full(len(words), -1)
        stem_of_word[choosers] = stems
        has_stem = stem_of_word[terms] >= 0
        chosen, _ = distinct_pairs(stem_of_word[terms[has_stem]], users[has_stem])
        is_shared = is_known | (np.bincount(chosen, minlength=len(is_known)) >= min_people)
        choosers, starts = choosers[is_shared[stems]], starts[is_shared[stems]]
        is_pending[choosers] = False
        for word, start in zip(choosers.tolist(), starts.tolist(), strict=True):
            names[word] = words[word][start : start + length]
    return names


def match_term(term: str, vocabulary: Container[str]) -> str:
    """Return a term if a vocabulary has it, or else its longest stem in the vocabulary, or "".

    >>> match_term("undeclined", {"declin", "line"})
    'declin'
    """
    if _truncate(term) in vocabulary:
        return _truncate(term)
    lengths = STEM_LENGTHS if is_of_letters(term) else ()
    stems = (stem for length in lengths for stem in _parts(term, length))
    return next(filter(vocabulary.__contains__, stems), "")


def distinct_pairs(first: IntegerArray, second: IntegerArray) -> tuple[Int64Array, Int64Array]:
    """Sort pairs of indices, and drop repeats. Both arrays have shape (num_pairs,)."""
    bits = int(second.max(initial=0)).bit_length()
    codes = first.astype(np.int64) << bits | second
    codes.sort()
    codes = codes[np.diff(codes, prepend=-1) > 0]
    return codes >> bits, codes & (2**bits - 1)


def number_groups(groups: Sequence[Hashable], num_texts: int) -> Int64Array:
    """Return the index of the last text in each text's group, shape (num_texts,).

    Without ``groups``, each text is alone.
    """
    if not len(groups):
        return np.arange(num_texts)
    index = dict(zip(groups, count()))
    return np.array([index[group] for group in groups], np.int64)


def _find_uses(documents: Tokens, groups: Sequence[Hashable]) -> tuple[Int64Array, Int64Array]:
    """Return the distinct pairs of a term and a person who uses it, as two arrays of indices."""
    return distinct_pairs(documents.ids, documents.spread(number_groups(groups, len(documents))))


class _Parts:
    """Numbers the parts of some words, so that equal ones of the same length have the same ID.

    Args:
        words: A vocabulary.
        is_split: Which words are needed, shape (vocabulary_size,).
    """

    def __init__(self, words: Sequence[str], is_split: BoolArray) -> None:
        heads = [word[:MAX_LETTERS] for word in compress(words, is_split.tolist())]
        letters = np.frombuffer("".join(heads).encode("utf-32-le", "surrogatepass"), "<u4")
        sizes = np.array(list(map(len, heads)))
        # Each array has a value for each character of all these words.
        self._word = np.flatnonzero(is_split).repeat(sizes)
        self._start = np.arange(len(letters)) - (sizes.cumsum() - sizes).repeat(sizes)
        self._rest = sizes.repeat(sizes) - self._start
        self._is_letter = np.strings.isalpha(letters.view("<U1"))
        self._ids = {1: letters.astype(np.int64)}  # of the part that starts there, by its length
        for length in range(2, max(STEM_LENGTHS) + 1):
            starts = np.flatnonzero(self._rest >= length)
            codes = self._ids[length - 1][starts] << 32 | letters[starts + length - 1]
            self._ids[length] = np.zeros(len(letters), np.int64)
            self._ids[length][starts] = np.unique(codes, return_inverse=True)[1]

    def mark_whole(self, is_listed: BoolArray, length: int) -> BoolArray:
        """Return for each ID of this length whether its part is one of the listed words."""
        is_whole = (self._start == 0) & (self._rest == length) & is_listed[self._word]
        marks = np.zeros(len(is_whole), bool)
        marks[self._ids[length][is_whole]] = True
        return marks

    def choose(
        self, is_pending: BoolArray, length: int, num_users: Int64Array, is_known: BoolArray
    ) -> tuple[Int64Array, Int64Array, Int64Array]:
        """Let each word choose its first known part, or else the one with the most votes.

        Args:
            is_pending: Which words choose, shape (vocabulary_size,).
            length: The number of characters in a part. It must start with a letter.
            num_users: Each word's votes for each of its parts, shape (vocabulary_size,).
            is_known: The result of :meth:`mark_whole`.

        Returns:
            The words that have such a part, the ID of each one's choice, and where it starts.
        """
        places = np.flatnonzero((self._rest >= length) & self._is_letter & is_pending[self._word])
        words, ids = self._word[places], self._ids[length][places]
        votes = np.bincount(ids, num_users[words])[ids].astype(np.int64)
        votes[is_known[ids]] = votes.max(initial=0) + 1
        scores = votes * MAX_LETTERS - self._start[places]  # The first part wins a tie.
        best = np.zeros(len(is_pending), np.int64)
        np.maximum.at(best, words, scores)
        is_best = scores == best[words]
        return words[is_best], ids[is_best], self._start[places[is_best]]


def _parts(word: str, length: int) -> list[str]:
    """Return the parts of a word that could be words themselves, since they start with a letter."""
    starts = range(min(len(word), MAX_LETTERS) - length + 1)
    parts = [word[start : start + length] for start in starts]
    return parts if word.isalpha() else [part for part in parts if part[0].isalpha()]


def _truncate(term: str) -> str:
    if 4 * len(term) <= MAX_WORD_BYTES:  # No character takes more than four bytes.
        return term
    return term.encode(errors="ignore")[:MAX_WORD_BYTES].decode(errors="ignore")
