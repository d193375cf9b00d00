"""Upload of results to an fsspec URL, such as ``s3://bucket/runs``."""

from __future__ import annotations

import os
import re
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

from fedkd._utils.files import can_write, slugify
from fedkd._utils.progress import announce, track
from fedkd.errors import ScenarioError


def local_output_dir(output_dir: str) -> Path:
    """Return ``run.output_dir``, or the local working directory if it is a URL."""
    if "://" not in output_dir:
        return Path(output_dir)
    return Path("runs", slugify(output_dir.rpartition("@")[2]))  # without any password


def check_output_dir(output_dir: str) -> None:
    """Raise :class:`ScenarioError` unless the directory or URL ``run.output_dir`` is writable."""
    folder = local_output_dir(output_dir)  # pathlib turns s3://bucket into s3:/bucket
    if re.match(r"\w\w+:/", str(folder)) or not can_write(folder, is_dir=True):
        message = "$key needs a writable directory or a URL with '://', but $value is neither."
        raise ScenarioError(message, key="run.output_dir", value=str(folder))
    if "://" in output_dir:
        with _open(output_dir) as (storage, root):
            storage.makedirs(root, exist_ok=True)
            probe = f"{root}/.fedkd-{uuid.uuid4().hex}"
            storage.pipe_file(probe, b"")
            storage.rm(probe)


def upload_results(folder: Path, output_dir: str, *, fresh: bool = False) -> None:
    """Copy results, without caches and private directories, to ``output_dir`` if it is a URL."""
    if "://" not in output_dir:
        return
    files: list[Path] = []
    for parent, folders, names in os.walk(folder, followlinks=True):
        folders[:] = [name for name in folders if name not in ("clients", "checkpoints", "cache")]
        files += filter(Path.is_file, (Path(parent, name) for name in names))
    with _open(output_dir) as (storage, root):
        target = Path(root, folder.relative_to(local_output_dir(output_dir)))
        if fresh and storage.exists(str(target)):
            storage.rm(str(target), recursive=True)
        for file in track(sorted(files, key=lambda file: file.name == "DONE"), "Uploading"):
            path = target / file.relative_to(folder)
            storage.makedirs(str(path.parent), exist_ok=True)
            storage.put_file(str(file), str(path))
        announce(f"uploaded {storage.unstrip_protocol(str(target))}")


@contextmanager
def _open(url: str) -> Iterator[tuple[Any, str]]:
    try:
        yield import_module("fsspec").url_to_fs(url)
    except Exception as error:  # each storage library has its own exceptions
        message = f"Cannot write to the URL $value in $key: {error!r}."
        hint = "Check the protocol, its fsspec package and your credentials, or use a directory."
        raise ScenarioError(message, key="run.output_dir", value=url, hint=hint) from error
