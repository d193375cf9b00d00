"""On-disk cache of text embeddings, with one SQLite database per encoder, keyed by text hash.

In a simulation, the server, clients and seeds share the embeddings of public texts through a
``public`` subdirectory. Embeddings of private texts stay in the client's cache.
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
SAVE_CHUNK_SIZE = 4096  # bounds the work lost if the process is killed
_TEXTS, _VECTORS = "texts.npy", "vectors"
_LOCK_TIMEOUT = 60.0  # seconds to wait for another process to finish writing
_TABLE = "CREATE TABLE IF NOT EXISTS vectors (text BLOB PRIMARY KEY, vector BLOB) WITHOUT ROWID"


def get_or_compute(
    cache_dir: Path,
    encoder: str,
    texts: Sequence[str],
    embedding_dim: int,
    compute: Callable[[Sequence[str]], Float32Array],
) -> Float32Array:
    """Return text embeddings, computing and caching the missing ones under a file lock.

    Args:
        cache_dir: Cache directory, created if necessary.
        encoder: Fingerprint of the encoder's weights and settings.
        texts: Texts without duplicates.
        embedding_dim: Size of each embedding.
        compute: Embeds a list of texts. Results must not depend on the batch composition.

    Returns:
        Embeddings in the order of ``texts``, shape (num_texts, embedding_dim).
    """
    vectors = np.empty((len(texts), embedding_dim), np.float32)
    keys = [hashlib.sha256(text.encode()).digest() for text in texts]
    public = _are_public(cache_dir, keys)
    for folder, mask in ((cache_dir / PUBLIC / _VECTORS, public), (cache_dir, ~public)):
        file, rows = folder / f"{encoder}.sqlite", np.flatnonzero(mask)
        missing = _read(file, keys, rows, vectors)
        if not len(missing):
            continue
        with file_lock(file.with_suffix(".lock")):
            missing = _read(file, keys, missing, vectors)  # another client may have been faster
            # Sorting by length produces fuller batches.
            missing = missing[np.argsort([len(texts[row]) for row in missing], kind="stable")]
            for start in range(0, len(missing), SAVE_CHUNK_SIZE):
                chunk = missing[start : start + SAVE_CHUNK_SIZE]
                vectors[chunk] = compute([texts[row] for row in chunk])
                _write(file, keys, chunk, vectors)
    return vectors


def link_public_cache(texts: Iterable[str], caches: Sequence[Path], shared: Path) -> None:
    """Symlink several caches so that they store embeddings of public ``texts`` in ``shared``."""
    shared.mkdir(parents=True, exist_ok=True)
    first, *others = (cache / PUBLIC for cache in caches)
    hashes = {hashlib.sha256(text.encode()).digest() for text in texts}
    write_array(first / _TEXTS, np.sort(_hash_prefixes(list(hashes))))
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
    return np.isin(_hash_prefixes(keys), np.load(file, allow_pickle=False))


def _hash_prefixes(keys: Sequence[bytes]) -> Int64Array:
    """Truncate hashes to 64 bits. A collision only changes which database stores a text."""
    return np.array([int.from_bytes(key[:8], "big", signed=True) for key in keys], np.int64)


def _read(
    file: Path, keys: Sequence[bytes], indices: Int64Array, vectors: Float32Array
) -> Int64Array:
    """Read cached embeddings into ``vectors`` and return the misses. Delete a corrupt cache."""
    if not len(indices) or not file.is_file():
        return indices
    query, missing = "SELECT vector FROM vectors WHERE text = ?", []
    try:
        with closing(sqlite3.connect(file, timeout=_LOCK_TIMEOUT)) as database:
            for row in indices:
                record = database.execute(query, (keys[row],)).fetchone()
                if record is None:
                    missing.append(row)
                else:
                    vectors[row] = np.frombuffer(record[0], np.float32)
    except sqlite3.OperationalError:  # the table does not exist yet, or the lock timed out
        return indices
    except sqlite3.DatabaseError:
        for part in file.parent.glob(f"{file.name}*"):  # with its journal
            part.unlink(missing_ok=True)
        return indices
    return np.array(missing, np.int64)


def _write(file: Path, keys: Sequence[bytes], indices: Int64Array, vectors: Float32Array) -> None:
    records = [(keys[row], vectors[row].tobytes()) for row in indices]
    with closing(sqlite3.connect(file, timeout=_LOCK_TIMEOUT)) as database, database:
        database.execute(_TABLE)
        database.executemany("INSERT OR REPLACE INTO vectors VALUES (?, ?)", records)
