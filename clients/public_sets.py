"""The public texts at a client: read from its own disk, or taken from the server in blocks.

Whoever chose the texts anew for every question could ask which of them the client was trained on. So
a client takes one set of each name for a configuration and seed, and everything is asked about that.
"""

from __future__ import annotations

import json
import shutil
from functools import lru_cache
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import GenericArray
from fedkd._utils.files import count_rows, read_json, read_rows, write_array, write_json, write_rows
from fedkd.errors import PolicyError, ReleaseError, expected, rejected
from fedkd.protocol.client_config import DELIVERED_DIR, MIN_TRANSFER_SAMPLES, ClientConfig
from fedkd.protocol.messages import Fields
from fedkd.protocol.release import RowRange, fingerprint

PUBLIC_SETS = ("transfer", "test")
MAX_PUBLIC_SET_BYTES = 2**30  # bytes of a set that the server sends


def public_texts(folder: Path, config: ClientConfig, name: str) -> list[str]:
    """Return the texts of a public set, "transfer" or "test".

    Raises :class:`ReleaseError` where the client has no such set.
    """
    return _texts(*_stamp(folder, config, name))


def public_fingerprint(folder: Path, config: ClientConfig, name: str) -> str:
    """Return the fingerprint of a public set; raises as :func:`public_texts` does."""
    return _fingerprint(*_stamp(folder, config, name))


def _stamp(folder: Path, config: ClientConfig, name: str) -> tuple[Path, int]:
    """Return the file of a public set, and when it changed."""
    if name not in PUBLIC_SETS:
        raise rejected("set", name, f"be one of {PUBLIC_SETS}")
    path = (folder / config.public_dir / f"{name}.jsonl").resolve()
    if not path.is_file():
        raise ReleaseError(
            expected("set", name, "be at this client", "data.transfer.delivery = 'server'")
        )
    return path, path.stat().st_mtime_ns


def store_text_chunk(folder: Path, config: ClientConfig, fields: Fields) -> int:
    """Store a block of public texts; return how many are there.

    Blocks may come again or out of order; the set counts once all are there. What was announced
    first stays: there is no second set.

    Args:
        folder: the client's own.
        config: the client's configuration.
        fields: ``set``, ``start`` and ``texts`` (JSON) of the block; ``rows`` and ``transfer_id``
            (the fingerprint) of the whole set.
    Raises:
        ReleaseError: this client reads the public texts from its own disk, they would fill it, or
            the blocks do not make up the announced set and are thrown away.
        PolicyError: it has taken another set before, or this one is too small.
    """
    name, rows = str(fields["set"]), int(fields["num_samples"])
    if config.public_dir != DELIVERED_DIR or name not in PUBLIC_SETS:
        raise ReleaseError(
            expected("set", name, "be one that the server may send", "delivery = 'server'")
        )
    public, blocks = folder / DELIVERED_DIR, folder / DELIVERED_DIR / name
    block: list[str] = json.loads(str(fields["texts"]))
    announced = {"num_samples": rows, "transfer_id": str(fields["transfer_id"])}
    start, first = int(fields["start"]), public / f"{name}.json"
    least = MIN_TRANSFER_SAMPLES if config.deployed and name == "transfer" else 1
    if not first.is_file() and rows >= least:
        write_json(first, announced)
    if not first.is_file() or read_json(first) != announced or not 0 <= start <= rows - len(block):
        raise PolicyError(
            expected(
                f"{name} set",
                "another",
                f"be always the same, and a transfer set of {MIN_TRANSFER_SAMPLES} rows at least",
                "another seed or configuration",
            )
        )
    file = blocks / f"{start:012d}.jsonl"
    others = sum(other.stat().st_size for other in blocks.glob("*.jsonl") if other != file)
    if others + len(str(fields["texts"])) > MAX_PUBLIC_SET_BYTES:
        raise rejected("bytes of all texts", "more", f"be at most {MAX_PUBLIC_SET_BYTES}")
    write_rows(file, {"text": block})
    files = sorted(blocks.glob("*.jsonl"))
    stored = sum(map(count_rows, files))
    if stored >= rows:
        texts = [text for file in files for text in read_rows(file)["text"]]
        if fingerprint(texts) != fields["transfer_id"]:
            shutil.rmtree(blocks)
            raise rejected("texts", name, "have the announced fingerprint")
        write_rows(public / f"{name}.jsonl", {"text": texts})
    return stored


def store_array_chunk(
    folder: Path, values: GenericArray, start: int, row_range: RowRange
) -> dict[int, GenericArray]:
    """Store a block of what the server says of public rows; return all blocks by their first row.

    Args:
        folder: of the blocks, which may come again.
        values: those of the block, one for each row.
        start: number of its first row.
        row_range: those that all blocks together are about.
    Raises:
        ReleaseError: the block is about others, or shares rows with another block: parts of the
            same rows without end would fill the disk.
    """
    stop, (first, last) = start + len(values), row_range
    if not first <= start < stop <= last:
        raise rejected("start", start, f"lie in rows {first}–{last}")
    stored = {int(file.stem): np.load(file, mmap_mode="r") for file in folder.glob("*.npy")}
    for begin, other in stored.items():
        same = (begin, len(other)) == (start, len(values))
        if begin < stop and start < begin + len(other) and not same:
            raise rejected("rows", (start, stop), "be new, or a block that came before")
    write_array(folder / f"{start:012d}.npy", values)
    return dict(sorted((stored | {start: values}).items()))


@lru_cache(maxsize=8)
def _fingerprint(path: Path, modified: int) -> str:
    """Return the fingerprint of public texts, which every request names."""
    return fingerprint(_texts(path, modified))


@lru_cache(maxsize=8)
def _texts(path: Path, modified: int) -> list[str]:
    """Read public texts once a process, as long as the file stays what it was."""
    texts: list[str] = read_rows(path)["text"]
    return texts
