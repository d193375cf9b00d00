"""Texts as arrays of token IDs, which near copies, statistics, rare words and features all read.

A process remembers the IDs of the texts that it has split, in a bounded table. They never leave
this module: every :class:`Tokens` numbers its own words by their first occurrence. It therefore
has no word of any other text, and does not depend on what the process has seen before.
"""

import struct
import threading
from array import array
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, count
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedkd._utils.arrays import BoolArray, Int32Array, Int64Array, IntegerArray
from fedkd.cache.memory import are_caches_bypassed
from fedkd.text import tokenize

MAX_CACHED_WORDS = 2**18  # about 40 MB
MAX_CACHED_CHARACTERS = 2**25  # about 60 MB, with their IDs
_ENTRY_CHARACTERS = 100  # The Python objects of a cached text take as much memory as this many.


@dataclass(frozen=True, eq=False)
class Tokens:
    """The tokens of several texts, or any other terms, in their order and with repeats.

    Attributes:
        vocabulary: The distinct terms. After :meth:`select`, some may not occur.
        ids: All texts' indices into ``vocabulary``, shape (num_tokens,).
        offsets: Where each text starts in ``ids``, and where the last ends, shape (num_texts + 1,).

    Example:
        >>> tokens = Tokens.of(["To be, or", "not to be"])
        >>> tokens.vocabulary, tokens.ids.tolist()
        (['to', 'be', ',', 'or', 'not'], [0, 1, 2, 3, 4, 0, 1])
        >>> tokens.rename(["a", "b", "", "", "a"]).to_lists()
        [['a', 'b'], ['a', 'a', 'b']]
    """

    vocabulary: Sequence[str]
    ids: Int32Array
    offsets: Int64Array

    @staticmethod
    def of(texts: Iterable[str]) -> Tokens:
        """Apply :func:`~fedkd.text.tokenize` to the texts that this process has not split yet."""
        return (_TokenTable() if are_caches_bypassed() else _TOKENIZER)(texts)

    @staticmethod
    def from_lists(documents: Iterable[Iterable[str]]) -> Tokens:
        """Number the terms of texts that were split in another way."""
        index: defaultdict[str, int] = defaultdict(count().__next__)
        ids = array("i")
        offsets = [0]
        for terms in documents:
            ids.extend(map(index.__getitem__, terms))
            offsets.append(len(ids))
        return Tokens(list(index), np.asarray(ids), np.array(offsets))

    def to_lists(self) -> list[list[str]]:
        """Invert :meth:`from_lists`."""
        terms = list(map(self.vocabulary.__getitem__, self.ids.tolist()))
        return list(map(terms.__getitem__, slices(self.offsets)))

    def __len__(self) -> int:
        return len(self.offsets) - 1

    def spread[T: np.generic](self, values: NDArray[T]) -> NDArray[T]:
        """Give each token its text's value: from shape (num_texts,) to (num_tokens,)."""
        return values.repeat(self.offsets[1:] - self.offsets[:-1])

    def select(self, is_kept: BoolArray) -> Tokens:
        """Return the texts with only some of their tokens, given a mask of shape (num_tokens,)."""
        kept = np.flatnonzero(is_kept)
        return Tokens(self.vocabulary, self.ids.take(kept), kept.searchsorted(self.offsets))

    def keep(self, is_kept: BoolArray) -> Tokens:
        """Return the texts with only some terms, given a mask of shape (vocabulary_size,)."""
        kept = self.select(is_kept.take(self.ids))
        ids = (is_kept.cumsum(dtype=np.int32) - 1).take(kept.ids)
        names = map(self.vocabulary.__getitem__, np.flatnonzero(is_kept).tolist())
        return Tokens(list(names), ids, kept.offsets)

    def rename(self, names: Iterable[str]) -> Tokens:
        """Replace each term of the vocabulary with its name, or leave it out if that is empty.

        The names may repeat. The new vocabulary has them in their order, and nothing else.
        """
        index: defaultdict[str, int] = defaultdict(count().__next__, {"": -1})
        ids = np.fromiter(map(index.__getitem__, names), np.int32).take(self.ids)
        return Tokens(list(index)[1:], ids, self.offsets).select(ids >= 0)

    def neighbors(self) -> Int64Array:
        """Return the position of each token that follows another one of its text."""
        follows = np.ones(len(self.ids) + 1, bool)
        follows[self.offsets] = False
        return follows.nonzero()[0]

    def bigrams(self, seconds: Int64Array, separator: str = " ") -> Tokens:
        """Return each text's pairs of consecutive terms.

        Args:
            seconds: The position of each pair's second term, such as all :meth:`neighbors`.
            separator: What stands between the terms.
        """
        codes = self.ids.take(seconds - 1) * np.int64(len(self.vocabulary)) + self.ids.take(seconds)
        distinct, ids = np.unique(codes, return_inverse=True)
        names = _BigramNames(self.vocabulary, distinct, separator)
        return Tokens(names, ids.astype(np.int32), seconds.searchsorted(self.offsets))


@dataclass(frozen=True, eq=False)
class _BigramNames(Sequence[str]):
    """Spells a bigram only when it is asked for. Most are merely counted, by their IDs."""

    words: Sequence[str]
    codes: Int64Array
    separator: str

    def __len__(self) -> int:
        return len(self.codes)

    def __getitem__(self, index: Any) -> Any:
        first, second = divmod(self.codes.item(index), len(self.words))
        return self.words[first] + self.separator + self.words[second]


def recall_tokens(text: str) -> list[str]:
    """Like :func:`~fedkd.text.tokenize`, but read the IDs of a text that has some.

    A new text gets none, since numbering its words would cost a prediction more than it saves. A
    process that only predicts therefore has an empty table.
    """
    return tokenize(text) if are_caches_bypassed() else _TOKENIZER.recall(text)


def pack(numbers: Iterable[int]) -> bytes:
    """Return the bytes of int32 values, which are the fastest to join. ``array`` is slower."""
    values = tuple(numbers)
    return struct.pack(f"{len(values)}i", *values)


def slices(offsets: IntegerArray) -> Iterable[slice]:
    """Return the ranges between consecutive ``offsets``, which have shape (num_ranges + 1,)."""
    bounds = offsets.tolist()
    return map(slice, bounds[:-1], bounds[1:], strict=True)


class _WordIds(dict[str, int]):
    """Gives each new word the next ID. ``words`` maps the IDs back."""

    def __init__(self) -> None:
        self.words: list[str] = []

    def __missing__(self, word: str) -> int:
        self.words.append(word)
        number = self[word] = len(self.words) - 1
        return number


class _TokenTable:
    """Remembers the IDs of texts. A word cannot be evicted alone, so it forgets all when full."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # The trials of a sweep run in threads.
        self._clear()

    def _clear(self) -> None:
        self._vocabulary = _WordIds()
        self._texts: dict[str, bytes] = {}
        self._num_characters = 0
        self._scratch = np.empty(0, np.int64)  # with a cell for each word

    def __call__(self, texts: Iterable[str]) -> Tokens:
        with self._lock:
            rows = list(map(self._encode, texts))
            words = self._vocabulary.words
            distinct, ids = self._renumber(np.frombuffer(b"".join(rows), np.int32))
            if len(words) > MAX_CACHED_WORDS or self._num_characters > MAX_CACHED_CHARACTERS:
                self._clear()
        offsets = np.array([0, *accumulate(map(len, rows))]) // 4
        return Tokens(list(map(words.__getitem__, distinct.tolist())), ids, offsets)

    def recall(self, text: str) -> list[str]:
        """Return a text's tokens, without adding to the table."""
        with self._lock:
            ids, words = self._texts.get(text), self._vocabulary.words
        return tokenize(text) if ids is None else list(map(words.__getitem__, array("i", ids)))

    def _encode(self, text: str) -> bytes:
        ids = self._texts.get(text)
        if ids is None:
            ids = self._texts[text] = pack(map(self._vocabulary.__getitem__, tokenize(text)))
            self._num_characters += len(text) + _ENTRY_CHARACTERS
        return ids

    def _renumber(self, ids: Int32Array) -> tuple[Int64Array, Int32Array]:
        """Return the distinct IDs in the order of their first occurrence, and each one's index.

        Unlike ``np.unique``, this takes linear time, and none for the words of other texts.
        """
        if len(self._scratch) < len(self._vocabulary):
            self._scratch = np.empty(2 * len(self._vocabulary), np.int64)
        table, cells, positions = self._scratch, ids.astype(np.int64), np.arange(len(ids))
        table[cells] = len(ids)
        np.minimum.at(table, cells, positions)
        distinct = cells[table.take(cells) == positions]
        table[distinct] = positions[: len(distinct)]
        return distinct, table.take(cells).astype(np.int32)


_TOKENIZER = _TokenTable()
