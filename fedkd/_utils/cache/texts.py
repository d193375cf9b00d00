"""Cache results per text, such as embeddings and API responses, in one SQLite file per model."""

from __future__ import annotations

import hashlib
import os
import sqlite3
import zlib
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float32Array, GenericArray
from fedkd._utils.cache.keys import digest, environment_key
from fedkd._utils.cache.stages import refuse_in_dry_run
from fedkd._utils.files import file_lock
from fedkd._utils.remote_files import call_on_driver

SAVE_CHUNK_SIZE = 4096  # bounds the work lost if the process is killed
_LOCK_TIMEOUT = 60.0  # seconds to wait for another process to finish writing
_TABLE = "CREATE TABLE IF NOT EXISTS results (text BLOB PRIMARY KEY, value BLOB, crc INTEGER)"


def cached_embeddings(
    cache_dir: Path,
    encoder: object,
    texts: Sequence[str],
    embedding_dim: int,
    embed: Callable[[Sequence[str]], GenericArray],
) -> Float32Array:
    """Return embeddings of shape (num_texts, embedding_dim), computing only those not yet cached.

    Args:
        cache_dir: Root directory of the cache.
        encoder: A value that identifies the function ``embed``, for the cache key.
        texts: Texts to embed, which may repeat.
        embedding_dim: Size of one embedding.
        embed: Maps texts to embeddings. A text's result must not depend on the rest of its batch.
    """
    file = cache_dir / "embeddings" / f"{digest([environment_key(), encoder])}.sqlite"
    rows = cached_results(
        file, texts, lambda batch: map(bytes, embed(batch).astype(np.float32)), SAVE_CHUNK_SIZE
    )
    data = bytearray().join(rows[text] for text in texts)
    return np.frombuffer(data, np.float32).reshape(len(texts), embedding_dim)


def cached_results(
    file: Path,
    texts: Sequence[str],
    compute: Callable[[Sequence[str]], Iterable[bytes]],
    chunk_size: int,
) -> dict[str, bytes]:
    """Return each text's result, computing missing ones in chunks. Empty results are not stored.

    Args:
        file: SQLite database with the results of this ``compute`` function alone.
        texts: Texts to look up, which may repeat.
        compute: Maps a chunk of texts to one result per text, in order.
        chunk_size: Maximum number of texts per call. Results are saved after each call.
    """
    found = call_on_driver(read_results, file, texts)
    if missing := [text for text in dict.fromkeys(texts) if text not in found]:
        refuse_in_dry_run()
        with file_lock(file.with_suffix(".lock")):
            found |= call_on_driver(read_results, file, missing)  # another process may be faster
            missing = sorted((t for t in missing if t not in found), key=len)  # for fuller batches
            for start in range(0, len(missing), chunk_size):
                chunk = missing[start : start + chunk_size]
                found.update(zip(chunk, compute(chunk), strict=True))
                rows = [(_hash(t), found[t], zlib.crc32(found[t])) for t in chunk if found[t]]
                call_on_driver(_insert, file, rows)
    return found


def _insert(file: Path, rows: list[tuple[bytes, bytes, int]]) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.touch(0o600)
    with closing(sqlite3.connect(file, timeout=_LOCK_TIMEOUT)) as database, database:
        database.execute(_TABLE)
        database.executemany("INSERT OR REPLACE INTO results VALUES (?, ?, ?)", rows)


def read_results(file: Path, texts: Iterable[str]) -> dict[str, bytes]:
    """Return the intact stored results by text. A corrupt database is deleted."""
    found = {}
    query = "SELECT value, crc FROM results WHERE text = ?"
    try:
        os.utime(file)  # pruning goes by the last use
        with closing(sqlite3.connect(file, timeout=_LOCK_TIMEOUT)) as database:
            for text in texts:
                value, crc = database.execute(query, (_hash(text),)).fetchone() or (None, None)
                if isinstance(value, bytes) and zlib.crc32(value) == crc:
                    found[text] = value
    except (FileNotFoundError, sqlite3.OperationalError):  # no table yet, or the lock timed out
        pass
    except sqlite3.DatabaseError:
        for part in file.parent.glob(f"{file.name}*"):  # with its journal
            part.unlink(missing_ok=True)
        return {}
    return found


def _hash(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()
