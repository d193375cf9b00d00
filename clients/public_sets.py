"""Read the public datasets of an approved run, and store per-sample values from the server."""

from __future__ import annotations

from functools import lru_cache
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import GenericArray
from fedkd._utils.files import write_array
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import fingerprint, load_dataset
from fedkd.errors import ReleaseError
from fedkd.federation.protocol.client_config import ClientConfig
from fedkd.federation.protocol.release import RowRange

PUBLIC_SETS = ("transfer", "test")


def public_inputs(folder: Path, config: ClientConfig, name: str) -> Inputs:
    """Return the public "transfer" or "test" inputs."""
    return _load(*_cache_key(folder, config, name))[0]


def public_fingerprint(folder: Path, config: ClientConfig, name: str) -> str:
    """Return the fingerprint of a public set."""
    return _load(*_cache_key(folder, config, name))[1]


def _cache_key(folder: Path, config: ClientConfig, name: str) -> tuple[Path, int]:
    """Return the path and modification time of a public set."""
    if name not in PUBLIC_SETS:
        raise ReleaseError("$key must be 'transfer' or 'test', not $value.", key="set", value=name)
    path = (folder / config.public_dir).resolve() / f"{name}.jsonl"
    return path, path.stat().st_mtime_ns


def store_array_chunk(
    folder: Path, values: GenericArray, start: int, row_range: RowRange
) -> dict[int, GenericArray]:
    """Store a chunk of per-sample values from the server, and return all chunks by start index.

    Args:
        folder: Directory of the chunks.
        values: The chunk, shape (num_rows, ...).
        start: Index of its first sample.
        row_range: Half-open range of the samples that chunks may cover.

    Raises:
        ReleaseError: If the chunk is outside ``row_range`` or partially overlaps a stored chunk.
            Overlapping chunks would let the server fill the disk.
    """
    stop = start + len(values)
    (first, last) = row_range
    if not first <= start < stop <= last:
        raise ReleaseError(
            f"The chunk at $value is outside samples {first}–{last}.", key="start", value=start
        )
    stored = {int(file.stem): np.load(file, mmap_mode="r") for file in folder.glob("*.npy")}
    for begin, other in stored.items():
        same = (begin, len(other)) == (start, len(values))
        if begin < stop and start < begin + len(other) and not same:
            raise ReleaseError(
                "Samples $value overlap with an earlier chunk.",
                key="row_range",
                value=(start, stop),
            )
    write_array(folder / f"{start:012d}.npy", values)
    return dict(sorted((stored | {start: values}).items()))


@lru_cache(maxsize=8)
def _load(path: Path, mtime: int) -> tuple[Inputs, str]:
    inputs = load_dataset(path)["inputs"]
    return inputs, fingerprint(inputs)
