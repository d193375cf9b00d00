"""The in-memory dataset, and hash-based sampling that is independent of sample order."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd._utils.seeds import derive_seed
from fedkd.data.types import concat_inputs, to_inputs
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import write_dataset
from fedkd.errors import DataError, closest

MAX_LISTED = 10


@dataclass(frozen=True)
class Samples:
    """The samples of one split or one client.

    Attributes:
        inputs: The texts, table rows, images or other inputs.
        label: Class indices, or -1 for unlabeled samples, shape (num_samples,).
        domain: Domain of each sample, or "" if the source has no domains.
    """

    inputs: Inputs
    label: Int64Array
    domain: tuple[str, ...]

    def __post_init__(self) -> None:
        object.__setattr__(self, "inputs", to_inputs(self.inputs))

    def __len__(self) -> int:
        return len(self.label)

    @classmethod
    def of(cls, inputs: Inputs, label: Int64Array | Sequence[int] | None = None) -> Samples:
        """Create samples without domains and, by default, without labels.

        Args:
            inputs: The unlabeled samples.
            label: Their class indices, shape (num_samples,). The default is -1, meaning unlabeled.
        """
        labels = np.asarray([-1] * len(inputs) if label is None else label, np.int64)
        return cls(inputs, labels, ("",) * len(inputs))

    @property
    def text(self) -> tuple[str, ...]:
        """The samples as text, or () if they are not language."""
        return tuple(self.inputs.as_text())

    def write(self, path: Path) -> None:
        """Save the inputs and labels for :func:`fedkd.data.types.storage.load_dataset`."""
        write_dataset(path, self.inputs, label=self.label.tolist())

    def select(self, indices: Int64Array | Sequence[int]) -> Samples:
        """Return the samples at ``indices``, shape (num_selected,), in that order."""
        rows = np.asarray(indices, dtype=np.int64)
        domain = tuple([self.domain[row] for row in rows.tolist()])
        return Samples(self.inputs[rows], self.label[rows], domain)


def concat_datasets(parts: Iterable[Samples]) -> Samples:
    """Concatenate datasets in order."""
    parts = tuple(parts)
    return Samples(
        concat_inputs(part.inputs for part in parts),
        np.concatenate([part.label for part in parts] or [np.empty(0, np.int64)]),
        tuple(chain.from_iterable(part.domain for part in parts)),
    )


def hash_texts(texts: Iterable[str], seed: int, purpose: str) -> AnyArray:
    """Return 64 bits of the SHA-256 hash of each text, salted with ``seed`` and ``purpose``."""
    prefix = str(derive_seed(seed, "", 0, purpose)).encode()
    hashes = b"".join([hashlib.sha256(prefix + text.encode()).digest() for text in texts])
    return np.frombuffer(hashes, ">u8")[::4].astype(np.uint64)


def hash_order(dataset: Samples, seed: int, purpose: str) -> Int64Array:
    """Return a pseudorandom permutation that sorts the samples by their salted hash.

    The resulting order is independent of the input order, since ties between equal inputs are
    broken by label and domain. Each ``purpose`` gives a different permutation.
    """
    hashes = hash_texts(dataset.inputs.content_keys(), seed, purpose)
    order = np.argsort(hashes)
    if np.diff(hashes[order]).all():  # no ties
        return order
    ranks = {name: rank for rank, name in enumerate(sorted(set(dataset.domain)))}
    domain = np.array([ranks[name] for name in dataset.domain], np.int64)
    return np.lexsort((domain, dataset.label, hashes))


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
    """Build the error for a name that does not exist, with the closest match as a suggestion.

    Args:
        noun: What the name refers to, such as "column", "class", "split" or "domain".
        key: The setting that contains the name.
        name: The unknown name.
        choices: The names that exist.
    """
    message = f"$key refers to $value, but there is no such {noun}."
    hint = f"Available: {', '.join(choices) or 'none'}."
    return DataError(message, key=key, value=name, suggestion=closest(name, choices), hint=hint)
