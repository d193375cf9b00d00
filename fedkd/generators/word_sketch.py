"""The union of the clients' word lists from a sum of integers, so that it can be masked."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

import numpy as np

from fedkd._utils.arrays import AnyArray, Int64Array, check_shape
from fedkd.generators.base import check_integer
from fedkd.generators.texts import MAX_WORD_BYTES, is_word

NUM_HASHES = 4
CELLS_PER_WORD = 1.5  # Decoding needs 1.295 with four hashes.
MIN_CELLS = 128  # per hash
MAX_CAPACITY = 16_000
MAX_CLIENT_WORDS = 2000
MIN_CLIENT_WORDS = 500
_HEADER = 3  # a count and two bytes of a checksum


@dataclass(frozen=True)
class WordSketch:
    """An invertible Bloom lookup table of words (Goodrich and Mitzenmacher, 2011).

    A word adds its bytes to four cells. The sum of the clients' tables reveals each word and how
    many clients sent it, but not which. It cannot be decoded after adding noise.

    Attributes:
        max_words: The most words that one client may insert.
        capacity: The number of distinct words that can be decoded.

    Example:
        >>> sketch = WordSketch.plan(num_samples=100, num_clients=2)
        >>> sketch.decode(sketch.encode(["card", "fee"]) + sketch.encode(["fee"]))
        ({'fee': 2, 'card': 1}, True)
    """

    max_words: int
    capacity: int

    def __post_init__(self) -> None:
        check_integer("max_words", self.max_words, 1, MAX_CLIENT_WORDS)
        check_integer("capacity", self.capacity, self.max_words, MAX_CAPACITY)

    @classmethod
    def plan(cls, num_samples: int, num_clients: int) -> Self:
        """Size the table for disjoint lists of up to 32 clients. More clients share most words."""
        share = max(MAX_CAPACITY // num_clients, MIN_CLIENT_WORDS)
        max_words = min(share, MAX_CLIENT_WORDS, max(num_samples, 1))
        return cls(max_words, min(max_words * num_clients, MAX_CAPACITY))

    @property
    def shape(self) -> tuple[int, int]:
        """The table's shape, (num_cells, values_per_cell)."""
        cells = max(MIN_CELLS, round(CELLS_PER_WORD * self.capacity / NUM_HASHES))
        return NUM_HASHES * cells, _HEADER + MAX_WORD_BYTES

    def encode(self, words: Iterable[str]) -> Int64Array:
        """Return the table of the first ``max_words`` valid words, with the declared shape."""
        table = np.zeros(self.shape, np.int64)
        for word in list(filter(is_word, dict.fromkeys(words)))[: self.max_words]:
            cells, row = self._locate(word)
            table[cells] += row
        return table

    def decode(self, total: AnyArray) -> tuple[dict[str, int], bool]:
        """Recover words from any table of the declared :attr:`shape`, by peeling.

        Returns:
            The number of clients that sent each word, in descending order, and whether these are
            all words. They are not if the table is overfull or corrupt.
        """
        check_shape("total", total.shape, self.shape)
        table = np.rint(np.nan_to_num(total).clip(-(2**40), 2**40)).astype(np.int64)
        found: dict[str, int] = {}
        pending = np.flatnonzero(table[:, 0] > 0).tolist()
        while pending and len(found) < len(table):
            cell = pending.pop()
            count, *values = table[cell].tolist()
            if count <= 0 or any(v % count or not 0 <= v < 256 * count for v in values):
                continue
            data = bytes(value // count for value in values[_HEADER - 1 :])
            word = data.rstrip(b"\0").decode(errors="replace")
            if word in found or not is_word(word):
                continue
            cells, row = self._locate(word)
            if cell in cells and (table[cell] == count * row).all():
                found[word] = count
                table[cells] -= count * row
                pending += cells
        return dict(sorted(found.items(), key=lambda item: (-item[1], item[0]))), not table.any()

    def _locate(self, word: str) -> tuple[list[int], Int64Array]:
        """Return a word's cells, one in each quarter of the table, and what it adds to each."""
        data = word.encode()
        digest = hashlib.sha256(data).digest()
        size = self.shape[0] // NUM_HASHES
        hashes = np.frombuffer(digest, "<u4", NUM_HASHES).tolist()
        cells = [part * size + value % size for part, value in enumerate(hashes)]
        return cells, np.array([1, *digest[1 - _HEADER :], *data.ljust(MAX_WORD_BYTES, b"\0")])
