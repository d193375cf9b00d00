"""The in-memory text dataset, and hash-based sampling that is independent of sample order."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd._utils.text import normalize
from fedkd.errors import DataError, closest

MAX_LISTED = 10


@dataclass(frozen=True)
class Samples:
    """The samples of one split or one client.

    Attributes:
        text: Text of each sample.
        label: Class indices, or -1 for unlabeled samples, shape (num_samples,).
        domain: Domain of each sample, or "" if the source has no domains.
    """

    text: tuple[str, ...]
    label: Int64Array
    domain: tuple[str, ...]

    def __len__(self) -> int:
        return len(self.text)

    def select(self, indices: Int64Array | Sequence[int]) -> Samples:
        """Return the samples at ``indices``, in that order."""
        rows = np.asarray(indices, dtype=np.int64)
        return Samples(
            tuple(self.text[i] for i in rows),
            self.label[rows],
            tuple(self.domain[i] for i in rows),
        )


def concat_datasets(parts: Iterable[Samples]) -> Samples:
    """Concatenate datasets in order."""
    parts = tuple(parts)
    return Samples(
        tuple(text for part in parts for text in part.text),
        np.concatenate([part.label for part in parts] or [np.empty(0, np.int64)]),
        tuple(domain for part in parts for domain in part.domain),
    )


def normalize_text(text: str) -> str:
    """Normalize a text for duplicate detection: ignore case, spacing and invisible characters."""
    visible = text if text.isascii() else re.sub("[\u200b-\u200d]", "", text)
    return " ".join(normalize(visible).split())


def hash_texts(texts: Iterable[str], seed: int, purpose: str) -> list[bytes]:
    """Return the SHA-256 hash of each text, salted with ``seed`` and ``purpose``."""
    prefix = str(derive_seed(seed, "", 0, purpose)).encode()
    return [hashlib.sha256(prefix + text.encode()).digest() for text in texts]


def hash_order(dataset: Samples, seed: int, purpose: str) -> Int64Array:
    """Return a pseudorandom permutation that sorts the samples by their salted hash.

    The resulting order is independent of the input order, since ties between equal texts are
    broken by label and domain. Each ``purpose`` gives a different permutation.
    """
    keys = np.frombuffer(b"".join(hash_texts(dataset.text, seed, purpose)), ">u8").reshape(-1, 4)
    ranks = {name: rank for rank, name in enumerate(sorted(set(dataset.domain)))}
    domain = np.array([ranks[name] for name in dataset.domain], np.int64)
    return np.lexsort((domain, dataset.label, *keys.T[::-1]))


def largest_remainder(total: int, weights: Sequence[int]) -> list[int]:
    """Split ``total`` in proportion to ``weights`` by the largest-remainder method (Hamilton).

    Ties go to the lower index. If all weights are zero, they are treated as equal.
    """
    weights = list(weights) if sum(weights) else [1] * len(weights)
    total_weight = sum(weights)
    parts = [total * weight // total_weight for weight in weights]
    remainders = [total * weight % total_weight for weight in weights]
    order = sorted(range(len(weights)), key=lambda index: (-remainders[index], index))
    for index in order[: total - sum(parts)]:
        parts[index] += 1
    return parts


def format_truncated(items: Sequence[object]) -> str:
    """Join the first ``MAX_LISTED`` items with commas, adding an ellipsis if there are more."""
    text = ", ".join(str(item) for item in items[:MAX_LISTED])
    return f"{text}, …" if len(items) > MAX_LISTED else text


def unknown_name_error(noun: str, key: str, name: str, choices: Collection[str]) -> DataError:
    """Build the error for a column, class, split or domain name that is not in ``choices``."""
    message = f"$key refers to $value, but there is no such {noun}."
    hint = f"Available: {', '.join(choices) or 'none'}."
    return DataError(message, key=key, value=name, suggestion=closest(name, choices), hint=hint)
