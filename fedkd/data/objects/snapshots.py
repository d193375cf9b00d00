"""Snapshots of in-memory data as Parquet files, which every backend can read.

Each is saved under a hash of its content, so that changed data start a new run.
"""

import hashlib
import json
from collections.abc import Collection, Mapping
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from fedkd._utils.file_hashes import hash_file
from fedkd._utils.files import write_secret
from fedkd._utils.folder_names import to_folder_name
from fedkd._utils.permissions import is_private_dir, make_private_dir, make_private_store
from fedkd.data.objects.arrow_tables import keep_columns
from fedkd.data.readers.sources import ResolvedSource
from fedkd.data.schema import DataSchema


def save_source(source: ResolvedSource, root: Path, columns: Collection[str] | None = None) -> str:
    """Return a ``data.source`` that has the source's name, and changes with its content.

    Args:
        source: Tables in memory, which are saved, or files, which are linked. Shards and image
            folders keep their own name and location.
        root: The directory of all snapshots.
        columns: The columns of tables to save, or None for all.
    """
    if source.tables:
        files = {split: _to_parquet(keep_columns(t, columns)) for split, t in source.tables.items()}
        hashes = {split: hashlib.sha256(data).hexdigest() for split, data in files.items()}
        folder = _make_folder(root, hashes, source.name)
        for split, data in files.items():
            write_secret(folder / f"{split}.parquet", data)
        return str(folder)
    if any(len(paths) > 1 or paths[0].is_dir() for paths in source.files.values()):
        return source.spec
    links = {split + path.suffix: path for split, (path,) in source.files.items()}
    links |= {path.name: path for path in source.files["train"][0].parent.glob("labels*.json")}
    folder = _make_folder(
        root, {name: hash_file(file) for name, file in links.items()}, source.name
    )
    for name, file in links.items():
        link = folder / name
        if link.resolve() != file.resolve():
            link.unlink(missing_ok=True)
            link.symlink_to(file.resolve())
    return str(folder)


def save_schema(schema: DataSchema, root: Path) -> str:
    """Save a schema as a JSON file below the directory of all snapshots, and return its path."""
    data = json.dumps(schema.to_dict(), indent=2).encode()
    file = _make_folder(root, {"schema": hashlib.sha256(data).hexdigest()}, "data") / "schema.json"
    write_secret(file, data)
    return str(file)


def _make_folder(root: Path, hashes: Mapping[str, str], name: str) -> Path:
    """Create a source's directory for files with these content hashes, by file name."""
    digest = hashlib.sha256(repr(sorted(hashes.items())).encode()).hexdigest()
    folder = root / digest[:16] / to_folder_name(name)
    make_private_store(root)
    if not is_private_dir(root):  # The user has a directory of that name.
        make_private_dir(folder.parent)
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _to_parquet(table: pa.Table) -> bytes:
    buffer = pa.BufferOutputStream()
    pq.write_table(table.combine_chunks(), buffer)
    return bytes(buffer.getvalue())
