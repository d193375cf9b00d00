"""Texts made ready for a model once, and cut into batches."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.arrays import Float32Array, GenericArray, Int64Array, IntegerArray

BATCHES_PER_BUCKET = 32


@runtime_checkable
class Inputs(Protocol):
    """Featurized texts: sparse rows, embeddings or token ids."""

    @property
    def lengths(self) -> Int64Array | None:
        """Tokens of each row (n,) where a batch is padded to its longest row, else None."""

    def __len__(self) -> int: ...

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return the module's keyword arguments for ``indices`` (batch,), on the CPU."""


@dataclass(frozen=True)
class VectorInputs:
    """Rows that are vectors already, (n, D) float32: given so, or embeddings of texts."""

    values: Float32Array

    lengths: None = None

    def __len__(self) -> int:
        return len(self.values)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return ``vectors`` (batch, D)."""
        return {"vectors": torch.from_numpy(self.values[indices])}


@dataclass(frozen=True)
class Subset:
    """Some rows of featurized texts, numbered anew from 0."""

    source: Inputs
    indices: Int64Array

    @property
    def lengths(self) -> Int64Array | None:
        """Tokens of each row, where there are any."""
        return None if self.source.lengths is None else self.source.lengths[self.indices]

    def __len__(self) -> int:
        return len(self.indices)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return the module's keyword arguments for ``indices`` (batch,) of the subset."""
        return self.source.batch(self.indices[indices])


def as_indices(indices: Tensor | IntegerArray | Sequence[int]) -> Int64Array:
    """Return row numbers as an int64 numpy array (batch,)."""
    values = indices.cpu().numpy() if isinstance(indices, torch.Tensor) else np.asarray(indices)
    return values.astype(np.int64, copy=False)


@dataclass(frozen=True)
class RaggedIndex:
    """Rows of different lengths laid end to end: row i is ``start[i]:start[i + 1]``."""

    offsets: Int64Array

    def __len__(self) -> int:
        return len(self.offsets) - 1

    @property
    def sizes(self) -> Int64Array:
        """Length of each row (n,)."""
        return np.diff(self.offsets)

    def gather(self, indices: Int64Array) -> tuple[Int64Array, Int64Array]:
        """Return the flat positions of ``indices`` and where each row begins among them."""
        sizes = self.offsets[indices + 1] - self.offsets[indices]
        begins = np.zeros(len(indices), np.int64)
        np.cumsum(sizes[:-1], out=begins[1:])
        flat = np.repeat(self.offsets[indices] - begins, sizes) + np.arange(int(sizes.sum()))
        return flat, begins


def training_batches(
    indices: Int64Array, lengths: Int64Array | None, batch_size: int, generator: np.random.Generator
) -> Iterator[Int64Array]:
    """Yield shuffled batches of row numbers; where there are lengths, those of a batch are alike.

    Rows are shuffled, sorted by length inside pools of 32 batches, cut, and the batches are
    shuffled: little padding, and still another order every epoch.

    Args:
        indices: numbers of the rows to train on, (n,).
        lengths: tokens of every row of the set, or None where rows need no padding.
        batch_size: rows of a batch.
        generator: draws the order.
    """
    shuffled = generator.permutation(indices)
    if lengths is None:
        yield from _cut(shuffled, batch_size)
        return
    pools = _cut(shuffled, batch_size * BATCHES_PER_BUCKET)
    sorted_pools = [pool[np.argsort(lengths[pool], kind="stable")] for pool in pools]
    batches = [batch for pool in sorted_pools for batch in _cut(pool, batch_size)]
    for index in generator.permutation(len(batches)):
        yield batches[index]


def eval_batches(
    indices: Int64Array, lengths: Int64Array | None, batch_size: int
) -> Iterator[Int64Array]:
    """Yield ``indices`` in batches, longest rows first where there are lengths.

    Longest first, so that a batch too large for the memory fails at once.
    """
    ordered = indices if lengths is None else indices[np.argsort(-lengths[indices], kind="stable")]
    yield from _cut(ordered, batch_size)


def _cut(indices: Int64Array, size: int) -> list[Int64Array]:
    return [indices[start : start + size] for start in range(0, len(indices), size)]


def to_tensor(values: GenericArray) -> Tensor:
    """Return a CPU tensor that shares no memory with a read-only array."""
    return torch.from_numpy(values if values.flags.writeable else values.copy())
