"""Containers for featurized datasets, and batch samplers."""

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

import numpy as np

from fedkd._utils.arrays import Float32Array, Int64Array

if TYPE_CHECKING:
    import torch
    from torch import Tensor

BATCHES_PER_BUCKET = 32
# Tokens per batch of inference, by device type. CUDA's are as many as in 16 texts of 512 tokens.
EVAL_BATCH_TOKENS = {"cpu": 1024, "cuda": 8192, "mps": 4096}
MAX_PADDING = 1 / 32  # of a batch's token budget; more would cost more than another forward pass
_ISOLATES_SAMPLES = ContextVar("isolates_samples", default=False)


@contextmanager
def isolate_samples() -> Iterator[None]:
    """Return a context in which frozen features are computed for one sample at a time.

    On some processors, rounding depends on a sample's position in its batch, so adding one record
    changes the last bits of many others. A hostile server can amplify those bits far beyond the
    sensitivity that differential privacy assumes. A deployed client with DP therefore handles every
    request in this context.

    It overrides the batch size of any model, whether that comes from a job or from a saved file. It
    also covers public samples, because they can share a cache with private ones.
    """
    with _ISOLATES_SAMPLES.set(True):
        yield


def isolates_samples() -> bool:
    """Return whether this code runs inside :func:`isolate_samples`."""
    return _ISOLATES_SAMPLES.get()


def feature_batch_size(requested: int) -> int:
    """Return the samples or tokens per batch of frozen features: 1 in :func:`isolate_samples`.

    A cache of features must have this value in its key, or it could return rows of larger batches.

    Example:
        >>> with isolate_samples():
        ...     feature_batch_size(64)
        1
    """
    return 1 if isolates_samples() else requested


@runtime_checkable
class ModelInputs(Protocol):
    """A featurized dataset of sparse features, embeddings or token IDs."""

    @property
    def lengths(self) -> Int64Array | None:
        """Number of tokens in each sample, or None if batches need no padding."""

    def __len__(self) -> int: ...

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return the samples at ``indices`` as CPU tensors, keyed by ``forward`` argument name.

        Args:
            indices: Sample indices, shape (batch_size,).
        """


class LazyRows(Protocol):
    """A matrix that is too large to store densely. Indexing returns dense rows."""

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of rows and columns."""

    def __len__(self) -> int: ...

    def __getitem__(self, rows: slice | Int64Array, /) -> Float32Array: ...


@dataclass(frozen=True)
class VectorInputs:
    """Float32 features or embeddings, shape (num_samples, num_features)."""

    values: Float32Array | LazyRows

    lengths: None = None

    def __len__(self) -> int:
        return len(self.values)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return the samples at ``indices``, shape (batch_size,), under the key ``vectors``."""
        import torch  # noqa: PLC0415  # not needed for settings

        return {"vectors": torch.from_numpy(self.values[indices])}


@dataclass(frozen=True)
class Subset:
    """A view of a featurized dataset at the given indices."""

    source: ModelInputs
    indices: Int64Array

    @property
    def lengths(self) -> Int64Array | None:
        """Number of tokens in each sample, or None if batches need no padding."""
        return None if self.source.lengths is None else self.source.lengths[self.indices]

    def __len__(self) -> int:
        return len(self.indices)

    def batch(self, indices: Int64Array) -> dict[str, Tensor]:
        """Return a batch, with ``indices`` of shape (batch_size,) relative to the subset."""
        return self.source.batch(self.indices[indices])

    def prefetch(self, batches: list[Int64Array]) -> Iterator[Int64Array]:
        """Yield the batches, each of shape (batch_size,), while the source loads them ahead."""
        loaded = prefetch(self.source, (self.indices[batch] for batch in batches))
        for batch, _ in zip(batches, loaded, strict=True):
            yield batch


def prefetch(inputs: ModelInputs, batches: Iterable[Int64Array]) -> Iterable[Int64Array]:
    """Return the same batches, while their samples are loaded ahead of ``inputs.batch``.

    This does nothing unless the inputs have a ``prefetch`` method, as images on disk do.

    Args:
        inputs: The featurized dataset.
        batches: Indices into ``inputs``, each of shape (batch_size,).
    """
    method = getattr(inputs, "prefetch", None)
    return batches if method is None else method(list(batches))


def take_rows(values: Tensor, indices: Tensor, device: torch.device | None = None) -> Tensor:
    """Return ``values[indices]`` without waiting for the GPU, as a blocking copy would.

    Args:
        values: A tensor on any device, shape (num_samples, ...).
        indices: Row indices on the CPU, shape (batch_size,).
        device: Device of the result. The default is that of ``values``.
    """
    rows = values.index_select(0, indices.to(values.device, non_blocking=values.is_cuda))
    return rows if device is None else rows.to(device, non_blocking=device.type == "cuda")


def training_batches(
    indices: Int64Array, lengths: Int64Array | None, batch_size: int, generator: np.random.Generator
) -> Iterator[Int64Array]:
    """Yield shuffled batches of ``indices`` for one epoch.

    If ``lengths`` are given, samples are sorted by length within random buckets of 32 batches. This
    reduces padding but still varies the batches between epochs.

    Args:
        indices: The samples to train on, shape (num_train,).
        lengths: Sequence lengths of the full dataset, shape (num_samples,), or None.
        batch_size: Maximum number of samples per batch.
        generator: Source of randomness, which is advanced.
    """
    shuffled = generator.permutation(indices)
    if lengths is None:
        yield from _split(shuffled, batch_size)
        return
    pools = _split(shuffled, batch_size * BATCHES_PER_BUCKET)
    sorted_pools = [pool[np.argsort(lengths[pool], kind="stable")] for pool in pools]
    batches = [batch for pool in sorted_pools for batch in _split(pool, batch_size)]
    for index in generator.permutation(len(batches)):
        yield batches[index]


def eval_batches(
    indices: Int64Array, lengths: Int64Array | None, batch_size: int
) -> Iterator[Int64Array]:
    """Yield batches of ``indices``, longest samples first so that memory errors occur early.

    Args:
        indices: The samples to evaluate, shape (num_selected,).
        lengths: Sequence lengths of the full dataset, shape (num_samples,), or None to keep the
            order.
        batch_size: Maximum number of samples per batch.
    """
    ordered = indices if lengths is None else indices[np.argsort(-lengths[indices], kind="stable")]
    yield from _split(ordered, batch_size)


def even_batches(indices: Int64Array, batch_size: int) -> Iterator[Int64Array]:
    """Yield batches of nearly equal size, since a module that calls ``squeeze()`` fails on one row.

    Args:
        indices: The samples to evaluate, shape (num_selected,).
        batch_size: Maximum number of samples per batch.

    Example:
        >>> [batch.tolist() for batch in even_batches(np.arange(5), 4)]
        [[0, 1, 2], [3, 4]]
    """
    if len(indices):
        yield from np.array_split(indices, math.ceil(len(indices) / batch_size))


def token_batches(
    indices: Int64Array, lengths: Int64Array, max_tokens: int
) -> Iterator[Int64Array]:
    """Yield batches of texts within a token budget, longest first so that memory errors come early.

    A batch of short texts has more of them than one of long texts, so both need similar memory. In
    a small dataset, a full batch would span very different lengths. A batch therefore also ends
    before its padding exceeds ``MAX_PADDING`` of the budget.

    Args:
        indices: The samples to evaluate, shape (num_selected,).
        lengths: Sequence lengths of the full dataset, shape (num_samples,).
        max_tokens: Most tokens per batch, including padding. A longer text is a batch by itself.

    Example:
        >>> [batch.tolist() for batch in token_batches(np.arange(4), np.array([2, 9, 2, 2]), 6)]
        [[1], [0, 2, 3]]
    """
    rest = indices[np.argsort(-lengths[indices], kind="stable")]
    while len(rest):
        longest = max(1, int(lengths[rest[0]]))
        padding = np.cumsum(longest - lengths[rest[: max_tokens // longest]])
        batch, rest = np.split(rest, [max(1, int(np.sum(padding <= MAX_PADDING * max_tokens)))])
        yield batch


def _split(indices: Int64Array, size: int) -> list[Int64Array]:
    return [indices[start : start + size] for start in range(0, len(indices), size)]
