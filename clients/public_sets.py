"""Read public datasets from a client's disk, or receive them from the server in chunks.

A server that could choose new texts for every query could run adaptive membership inference. A
client therefore accepts only one transfer set and one test set per configuration and seed. A
deployed client only uses the sets in the job that it approved.
"""

from __future__ import annotations

import json
import shutil
from functools import lru_cache
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import GenericArray
from fedkd._utils.files import count_rows, read_json, read_rows, write_array, write_json, write_rows
from fedkd.errors import PolicyError, ReleaseError
from fedkd.protocol.client_config import DELIVERED_DIR, ClientConfig
from fedkd.protocol.messages import Fields
from fedkd.protocol.release import RowRange, fingerprint

PUBLIC_SETS = ("transfer", "test")
MAX_PUBLIC_SET_BYTES = 2**30


def public_texts(folder: Path, config: ClientConfig, name: str) -> list[str]:
    """Return the public "transfer" or "test" texts, raising :class:`ReleaseError` if missing."""
    return _texts(*_cache_key(folder, config, name))


def public_fingerprint(folder: Path, config: ClientConfig, name: str) -> str:
    """Return the fingerprint of a public set, raising :class:`ReleaseError` if it is missing."""
    return _fingerprint(*_cache_key(folder, config, name))


def _cache_key(folder: Path, config: ClientConfig, name: str) -> tuple[Path, int]:
    """Return the path and modification time of a public set."""
    if name not in PUBLIC_SETS:
        raise ReleaseError("$key must be 'transfer' or 'test', not $value.", key="set", value=name)
    path = (folder / config.public_dir / f"{name}.jsonl").resolve()
    if not path.is_file():
        raise ReleaseError(
            "This client has no copy of the public $value set.",
            key="set",
            value=name,
            hint="Set `data.transfer.delivery = 'server'` to send it.",
        )
    return path, path.stat().st_mtime_ns


def store_text_chunk(folder: Path, config: ClientConfig, fields: Fields) -> int:
    """Store a chunk of public texts and return the number of texts received so far.

    Chunks may repeat or arrive out of order. ``fields`` has the chunk's ``set``, ``start`` and
    ``texts`` (JSON), and the ``num_samples`` and fingerprint (``transfer_id``) of the full set.

    Raises:
        ReleaseError: If server delivery is disabled, the set is too large, or its fingerprint is
            wrong, in which case all chunks are discarded.
        PolicyError: If the set differs from the one announced first.
    """
    name, total = str(fields["set"]), int(fields["num_samples"])
    if config.public_dir != DELIVERED_DIR or name not in PUBLIC_SETS:
        raise ReleaseError(
            "This client does not accept a $value set from the server.", key="set", value=name
        )
    public, chunk_dir = folder / DELIVERED_DIR, folder / DELIVERED_DIR / name
    chunk: list[str] = json.loads(str(fields["texts"]))
    announced = {"num_samples": total, "transfer_id": str(fields["transfer_id"])}
    start, manifest = int(fields["start"]), public / f"{name}.json"
    if not manifest.is_file():
        write_json(manifest, announced)
    if read_json(manifest) != announced or not 0 <= start <= total - len(chunk):
        raise PolicyError(
            f"The {name} set must keep its original size and hash.",
            code="public_set_refused",
            hint="Use a new seed or configuration to send a different set.",
        )
    file = chunk_dir / f"{start:012d}.jsonl"
    stored_bytes = sum(other.stat().st_size for other in chunk_dir.glob("*.jsonl") if other != file)
    if stored_bytes + len(str(fields["texts"])) > MAX_PUBLIC_SET_BYTES:
        raise ReleaseError(f"The texts exceed {MAX_PUBLIC_SET_BYTES} bytes.", code="set_too_large")
    write_rows(file, {"text": chunk})
    files = sorted(chunk_dir.glob("*.jsonl"))
    stored = sum(map(count_rows, files))
    if stored >= total:
        texts = [text for file in files for text in read_rows(file)["text"]]
        if fingerprint(texts) != fields["transfer_id"]:
            shutil.rmtree(chunk_dir)
            raise ReleaseError("The public $key do not match the server's hash.", key="texts")
        write_rows(public / f"{name}.jsonl", {"text": texts})
    return stored


def store_array_chunk(
    folder: Path, values: GenericArray, start: int, row_range: RowRange
) -> dict[int, GenericArray]:
    """Store a chunk of per-sample values from the server, and return all chunks by start index.

    Raises:
        ReleaseError: If the chunk is outside ``row_range`` or partially overlaps a stored chunk.
            Overlapping chunks would let the server fill the disk.
    """
    stop, (first, last) = start + len(values), row_range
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
def _fingerprint(path: Path, mtime: int) -> str:
    return fingerprint(_texts(path, mtime))


@lru_cache(maxsize=8)
def _texts(path: Path, mtime: int) -> list[str]:
    return read_rows(path).get("text", [])
