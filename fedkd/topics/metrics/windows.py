"""Co-occurrence of words in a window that slides over documents, counted once for a corpus."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain

import numpy as np

from fedkd._utils.arrays import Int32Array, Int64Array, UInt32Array
from fedkd._utils.jit import jit_compile
from fedkd.errors import DataError, expected


@dataclass(frozen=True)
class Cooccurrence:
    """How many windows of a corpus hold two words together.

    Attributes:
        counts: windows with both words, (words, words) uint32, symmetric; on the diagonal, windows
            with the word.
        num_windows: how many windows there are.
    """

    counts: UInt32Array
    num_windows: int


def count_cooccurrences(
    texts: Sequence[str], vocabulary: Sequence[str], window_size: int
) -> Cooccurrence:
    """Slide a window over every text, word by word, and count which words it holds together.

    As in gensim's ``WordOccurrenceAccumulator``, a word leaves the window with its first
    occurrence, even where a later one is still inside, and is back when a further one enters:
    published NPMI and C_V figures contain this. A pair is counted when one of the two leaves, so a
    step costs as many additions as the window has words, not as many as it has pairs.

    Args:
        texts: words with blanks between them; those outside the vocabulary take up room in a window
            and count for nothing. A text shorter than the window, an empty one too, is one window.
        vocabulary: the words to count.
        window_size: its length in words.

    Raises:
        DataError: a window below 2, no texts, or duplicate words in the vocabulary.
    """
    if window_size < 2:
        raise DataError(expected("window", window_size, "be at least 2 words", "window = 10"))
    if not texts:
        raise DataError(expected("texts", 0, "hold at least 1 document", "a larger corpus"))
    column_of = {word: index for index, word in enumerate(vocabulary)}
    if len(column_of) != len(vocabulary):  # the kernel would write out of bounds
        duplicates = sorted({word for i, word in enumerate(vocabulary) if column_of[word] != i})
        raise DataError(expected("vocabulary", duplicates, "be unique", "removing duplicates"))
    rows = [text.split() for text in texts]
    start = np.zeros(len(rows) + 1, np.int64)
    np.cumsum([len(row) for row in rows], out=start[1:])
    words = (column_of.get(word, -1) for word in chain.from_iterable(rows))
    ids = np.fromiter(words, np.int32, int(start[-1]))
    half = np.zeros((len(column_of), len(column_of)), np.uint32)
    windows = _slide(ids, start, window_size, half)
    counts = half + half.T
    np.fill_diagonal(counts, half.diagonal())
    return Cooccurrence(counts, int(windows))


# The words in the window now are ``present[:size]``; ``slot`` is each word's place in ``present``,
# -1 where it is not there, and ``since`` the step at which it came.


@jit_compile
def _enter(
    word: int, step: int, size: int, since: Int64Array, slot: Int64Array, present: Int64Array
) -> int:
    """Add a word to the window unless it is present; return the new size."""
    if slot[word] >= 0:
        return size
    since[word], slot[word], present[size] = step, size, word
    return size + 1


@jit_compile
def _leave(
    word: int,
    step: int,
    size: int,
    since: Int64Array,
    slot: Int64Array,
    present: Int64Array,
    half: UInt32Array,
) -> int:
    """Remove a word, counting the steps that it and each word left were there; return the size."""
    size -= 1
    last = present[size]
    present[slot[word]], slot[last] = last, slot[word]
    slot[word] = -1
    half[word, word] += step - since[word]
    for other in present[:size]:
        half[word, other] += step - max(since[word], since[other])
    return size


@jit_compile
def _slide(ids: Int32Array, start: Int64Array, window: int, half: UInt32Array) -> int:
    """Count every text; return how many windows there were.

    Args:
        ids: word numbers of all texts end to end, -1 outside the vocabulary.
        start: where each text begins in ``ids``, (texts + 1,).
        window: its length in words.
        half: filled with the counts, each pair in one of its two orders, (words, words).
    """
    since = np.zeros(len(half), np.int64)
    slot = np.full(len(half), -1, np.int64)
    present = np.empty(len(half), np.int64)
    windows = 0
    for document in range(len(start) - 1):
        text = ids[start[document] : start[document + 1]]
        steps = max(len(text) - window + 1, 1)
        windows += steps
        size = 0
        for word in text[:window]:
            if word >= 0:
                size = _enter(word, 0, size, since, slot, present)
        for step in range(1, steps):
            first, following = text[step - 1], text[step + window - 1]
            if first >= 0 and slot[first] >= 0:
                size = _leave(first, step, size, since, slot, present, half)
            if following >= 0:
                size = _enter(following, step, size, since, slot, present)
        while size > 0:
            size = _leave(present[size - 1], steps, size, since, slot, present, half)
    return windows
