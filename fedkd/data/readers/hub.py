"""Reader for datasets on the Hugging Face Hub."""

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from fedkd._utils.imports import import_optional
from fedkd.data.readers.exports import resolve_votes
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError

_COMMIT = re.compile("[0-9a-f]{40}")
_SPEC = re.compile(r"hub:(?P<path>[^:@]+)(:(?P<name>[^:@]+))?(@(?P<revision>[^:@]+))?")


def open_hub(
    spec: str, label: str | None
) -> dict[str, tuple[str, Callable[[ColumnNames], RawTable]]]:
    """Load ``hub:owner/name[:configuration][@revision]`` from the Hub or its local cache.

    Args:
        spec: The dataset.
        label: The name of its label column, if one will be read.

    Returns:
        For each split, its name in messages and a function that reads its selected columns.

    Raises:
        DataError: If the "train" split is missing, or if loading fails.
    """
    from fedkd.data.readers.files import read_stored_dataset  # noqa: PLC0415  # imports pyarrow

    loaded = _load(spec)
    if "train" not in loaded:
        message = f"The dataset $value in $key has no 'train' split, only {', '.join(loaded)}."
        raise DataError(message, key="data.source", value=spec)
    test = loaded.get("test")
    if test and label in test.features and all(y == -1 for y in test[label]):
        loaded["unlabeled_test"] = loaded.pop("test")  # GLUE hides its test labels

    def read(split: str, columns: ColumnNames) -> RawTable:
        return resolve_votes(
            read_stored_dataset(loaded[split], f"{spec}:{split}", columns), columns
        )

    return {split: (f"{spec}:{split}", partial(read, split)) for split in loaded}


def hub_commit(spec: str) -> str | None:
    """Load a dataset like :func:`open_hub` and return its commit hash, or None if unknown."""
    return _cached_commit(_load(spec))


def _load(spec: str) -> Any:
    """Load a ``DatasetDict`` and verify that it is at the requested commit."""
    parts = _SPEC.fullmatch(spec)
    if not parts:
        message = "$key must have the form hub:owner/name[:configuration][@revision], got $value."
        raise DataError(message, key="data.source", value=spec)
    datasets = import_optional("datasets")
    try:
        loaded = datasets.load_dataset(**parts.groupdict())
    except Exception as error:  # several libraries are involved, each with its own exceptions
        message = f"Cannot load $value ({' '.join(str(error).split())[:400]})."
        hint = "Check your connection and the ID: hub:owner/name, or hub:owner/name:configuration."
        raise DataError(message, key="data.source", value=spec, hint=hint) from error
    commit = _cached_commit(loaded)
    # When offline, `datasets` falls back to any cached revision and only logs a warning.
    if commit and _COMMIT.fullmatch(parts["revision"] or "") and commit != parts["revision"]:
        message = "The revision required by $key = $value is not in the local cache."
        hint = f"Connect to the Hub, or use the cached revision: {spec.partition('@')[0]}@{commit}."
        raise DataError(message, key="data.source", value=spec, hint=hint)
    return loaded


def _cached_commit(loaded: Any) -> str | None:
    """Return the commit hash, which `datasets` uses as the name of the cache directory."""
    folders = {
        Path(file["filename"]).parent.name for d in loaded.values() for file in d.cache_files
    }
    return next((folder for folder in folders if _COMMIT.fullmatch(folder)), None)
