"""Results that were damaged after they were written: a message in place of a traceback."""

from __future__ import annotations

import errno
import json
import tomllib
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import numpy as np

from fedkd._utils.files import read_arrays, read_json
from fedkd.data.samples import format_truncated
from fedkd.errors import DataError, FedkdError, expected

_READERS: Mapping[str, Callable[[Path], object]] = {
    ".json": read_json,
    ".jsonl": lambda path: [json.loads(line) for line in path.read_bytes().splitlines()],
    ".npz": read_arrays,
    ".npy": np.load,
    ".toml": lambda path: tomllib.loads(path.read_text("utf-8")),
}


@contextmanager
def report_corruption(*folders: Path) -> Iterator[None]:
    """Name the files that cannot be read where work on older results fails.

    What is wrong with files that can be read is told by the error itself, and where it arose.

    Args:
        folders: of the results. An error is left as it is where there were none before.

    Raises:
        DataError: in place of anything but a :class:`FedkdError`, a full disk and a closed pipe.
    """
    is_old = any(folder.exists() for folder in folders)
    try:
        yield
    except FedkdError:
        raise
    except Exception as error:
        no_fault = (errno.ENOSPC, errno.EPIPE)  # a full disk, a reader that has seen enough
        if not is_old or (isinstance(error, OSError) and error.errno in no_fault):
            raise
        found = [(folder, find_corrupt_files(folder)) for folder in folders]
        folder, files = next((pair for pair in found if pair[1]), found[0])
        whole = (
            f"be whole, but for {format_truncated(files)}" if files else "be as fedkd wrote them"
        )
        relation = f"{whole} ({describe_crash(error)})"
        remedy = "`fedkd run` with --fresh; where that fails too, it is a fault of fedkd"
        raise DataError(expected("results", str(folder), relation, remedy)) from error


def describe_crash(error: Exception) -> str:
    """Return what an error says that nobody foresaw, and the line where it arose."""
    place = traceback.extract_tb(error.__traceback__)[-1]
    return f"{type(error).__name__}: {error}, {Path(place.filename).name}:{place.lineno}"


def find_corrupt_files(folder: Path) -> list[str]:
    """Return the files below a folder of results that cannot be read, as paths in it."""
    damaged = []
    for file in sorted(folder.rglob("*")):
        read = _READERS.get(file.suffix)
        if read is None:
            continue
        try:
            read(file)
        except Exception:  # archives, arrays and texts break in a dozen ways
            damaged.append(file.relative_to(folder).as_posix())
    return damaged
