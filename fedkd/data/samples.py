"""Texts with their labels and domains, and choices among them by hash instead of order."""

from __future__ import annotations

import hashlib
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import derive_seed

MAX_LISTED = 10


@dataclass(frozen=True)
class TextDataset:
    """Texts of one split or one client.

    Attributes:
        text: a text for each row.
        label: index into the label names, -1 where it is unknown, (rows,).
        domain: "" where the source has none.
    """

    text: tuple[str, ...]
    label: Int64Array
    domain: tuple[str, ...]

    def __len__(self) -> int:
        return len(self.text)

    def select(self, indices: Int64Array | Sequence[int]) -> TextDataset:
        """Return the rows at ``indices`` (integers), in that order."""
        rows = np.asarray(indices, dtype=np.int64)
        return TextDataset(
            tuple(self.text[i] for i in rows),
            self.label[rows],
            tuple(self.domain[i] for i in rows),
        )


def concat_datasets(parts: Iterable[TextDataset]) -> TextDataset:
    """Return the rows of all parts, one part after the other."""
    parts = tuple(parts)
    return TextDataset(
        tuple(text for part in parts for text in part.text),
        np.concatenate([part.label for part in parts] or [np.empty(0, np.int64)]),
        tuple(domain for part in parts for domain in part.domain),
    )


def normalize_text(text: str) -> str:
    """Return the text as compared with others: NFKC, in lower case, with single spaces."""
    return " ".join(unicodedata.normalize("NFKC", text).lower().split())


def hash_texts(texts: Iterable[str], seed: int, purpose: str) -> list[bytes]:
    """Return sha256(derive_seed(seed, "", 0, purpose) + text) of each text, 32 bytes each."""
    prefix = str(derive_seed(seed, "", 0, purpose)).encode()
    return [hashlib.sha256(prefix + text.encode()).digest() for text in texts]


def hash_order(dataset: TextDataset, seed: int, purpose: str) -> Int64Array:
    """Return the rows' indices in an order that depends on content and seed alone, (rows,).

    It looks random, and a source may list its rows in any order: equal texts are ordered by label
    and domain. ``purpose`` sets one choice apart from another with the same seed.
    """
    keys = np.frombuffer(b"".join(hash_texts(dataset.text, seed, purpose)), ">u8").reshape(-1, 4)
    ranks = {name: rank for rank, name in enumerate(sorted(set(dataset.domain)))}
    domain = np.array([ranks[name] for name in dataset.domain], np.int64)
    return np.lexsort((domain, dataset.label, *keys.T[::-1]))


def largest_remainder(total: int, weights: Sequence[int]) -> list[int]:
    """Split ``total`` in proportion to ``weights`` by the largest-remainder method (Hamilton).

    Ties go to the earlier place, so the result is deterministic. Weights of zero get nothing
    unless all are zero, which counts as equal weights.
    """
    weights = list(weights) if sum(weights) else [1] * len(weights)
    total_weight = sum(weights)
    parts = [total * weight // total_weight for weight in weights]
    remainders = [total * weight % total_weight for weight in weights]
    order = sorted(range(len(weights)), key=lambda place: (-remainders[place], place))
    for place in order[: total - sum(parts)]:
        parts[place] += 1
    return parts


def format_truncated(items: Sequence[object]) -> str:
    """Return row numbers or names for a message, cut after the tenth."""
    text = ", ".join(str(item) for item in items[:MAX_LISTED])
    return f"{text}, …" if len(items) > MAX_LISTED else text
