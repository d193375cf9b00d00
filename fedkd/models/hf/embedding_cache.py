"""Vectors of texts that were computed before, text by text.

A cache folder holds a database for each encoder, in which the digest of a text leads to its vector.
In a simulation it has a folder ``public`` too: what server, clients and later seeds share, which
takes public texts alone. Private texts stay with their client.
"""

from __future__ import annotations

import hashlib
import os
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import BoolArray, Float32Array, Int64Array
from fedkd._utils.files import file_lock, write_array

PUBLIC = "public"
SAVE_CHUNK_SIZE = 4096  # a process that is killed loses no more
_TEXTS, _VECTORS = "texts.npy", "vectors"
_PATIENCE = 60.0  # seconds for another process to write what it has
_TABLE = "CREATE TABLE IF NOT EXISTS vectors (text BLOB PRIMARY KEY, vector BLOB) WITHOUT ROWID"


def get_or_compute(
    cache_dir: Path,
    encoder: str,
    texts: Sequence[str],
    embedding_dim: int,
    compute: Callable[[Sequence[str]], Float32Array],
) -> Float32Array:
    """Return the vectors of texts; those that the cache lacks are computed and kept.

    Processes that share a cache wait for each other, so that no text is computed twice.

    Args:
        cache_dir: the folder, which is made where absent.
        encoder: digest of everything that a vector depends on besides its text.
        texts: each once.
        embedding_dim: D, of a vector.
        compute: gives vectors (texts, D) of some of the texts, the same in any company.

    Returns:
        (texts, D), in the order of ``texts``.
    """
    vectors = np.empty((len(texts), embedding_dim), np.float32)
    keys = [hashlib.sha256(text.encode()).digest() for text in texts]
    public = _are_public(cache_dir, keys)
    for folder, is_here in ((cache_dir / PUBLIC / _VECTORS, public), (cache_dir, ~public)):
        file, rows = folder / f"{encoder}.sqlite", np.flatnonzero(is_here)
        missing = _read(file, keys, rows, vectors)
        if not len(missing):
            continue
        with file_lock(file.with_suffix(".lock")):
            missing = _read(file, keys, missing, vectors)  # another client may have been faster
            # Texts of like length make full batches.
            missing = missing[np.argsort([len(texts[row]) for row in missing], kind="stable")]
            for start in range(0, len(missing), SAVE_CHUNK_SIZE):
                some = missing[start : start + SAVE_CHUNK_SIZE]
                vectors[some] = compute([texts[row] for row in some])
                _write(file, keys, some, vectors)
    return vectors


def link_public_cache(texts: Iterable[str], caches: Sequence[Path], shared: Path) -> None:
    """Let several caches keep the vectors of public texts in one place.

    Args:
        texts: the public ones.
        caches: folders; the first holds the list of these texts, to which the others lead.
        shared: folder of the vectors, which caches of other public texts may share too.
    """
    shared.mkdir(parents=True, exist_ok=True)
    first, *others = (cache / PUBLIC for cache in caches)
    digests = {hashlib.sha256(text.encode()).digest() for text in texts}
    write_array(first / _TEXTS, np.sort(_short(list(digests))))
    _link(first / _VECTORS, shared)
    for other in others:
        _link(other, first)


def _link(link: Path, target: Path) -> None:
    if not link.exists():
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(os.path.relpath(target, link.parent))


def _are_public(cache_dir: Path, keys: Sequence[bytes]) -> BoolArray:
    file = cache_dir / PUBLIC / _TEXTS
    if not file.is_file():
        return np.zeros(len(keys), bool)
    return np.isin(_short(keys), np.load(file, allow_pickle=False))


def _short(keys: Sequence[bytes]) -> Int64Array:
    """Return the beginnings of digests: should two be alike, a text is kept in the other place."""
    return np.array([int.from_bytes(key[:8], "big", signed=True) for key in keys], np.int64)


def _read(
    file: Path, keys: Sequence[bytes], indices: Int64Array, vectors: Float32Array
) -> Int64Array:
    """Put the vectors that a database has into their rows; return the others' numbers.

    A damaged database is removed.
    """
    if not len(indices) or not file.is_file():
        return indices
    query, missing = "SELECT vector FROM vectors WHERE text = ?", []
    try:
        with closing(sqlite3.connect(file, timeout=_PATIENCE)) as database:
            for row in indices:
                found = database.execute(query, (keys[row],)).fetchone()
                if found is None:
                    missing.append(row)
                else:
                    vectors[row] = np.frombuffer(found[0], np.float32)
    except sqlite3.OperationalError:  # no table yet, or another process writes for long
        return indices
    except sqlite3.DatabaseError:
        for part in file.parent.glob(f"{file.name}*"):  # with its journal
            part.unlink(missing_ok=True)
        return indices
    return np.array(missing, np.int64)


def _write(file: Path, keys: Sequence[bytes], indices: Int64Array, vectors: Float32Array) -> None:
    """Add the vectors of some rows to a database, which is made where absent."""
    records = [(keys[row], vectors[row].tobytes()) for row in indices]
    with closing(sqlite3.connect(file, timeout=_PATIENCE)) as database, database:
        database.execute(_TABLE)
        database.executemany("INSERT OR REPLACE INTO vectors VALUES (?, ?)", records)
