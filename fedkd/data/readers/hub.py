"""Reader for datasets on the Hugging Face Hub."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import datasets

from fedkd.data.readers.files import quiet_datasets, read_dataset
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError

_COMMIT = re.compile("[0-9a-f]{40}")


@dataclass(frozen=True)
class HubId:
    """A Hub dataset: its ``data.source`` string, repository ID and revision."""

    spec: str
    name: str
    revision: str | None


def read_hub(
    hub: HubId, columns: ColumnNames, splits: Sequence[str], hint: str | None = None
) -> tuple[dict[str, RawTable], tuple[str, ...]]:
    """Load a dataset from the Hub or its local cache.

    Returns:
        The requested splits, and the names of all available splits.

    Raises:
        DataError: If a column or the "train" split is missing, or if loading fails, in which case
            ``hint`` replaces the default hint.
    """
    with quiet_datasets():
        loaded = _load(hub, hint)
        if "train" not in loaded:
            message = f"The dataset $value in $key has no 'train' split, only {', '.join(loaded)}."
            raise DataError(message, key="data.source", value=hub.spec)
        tables = {
            split: read_dataset(loaded[split], f"{hub.name}:{split}", columns)
            for split in loaded
            if split in splits
        }
    return tables, tuple(loaded)


def hub_commit(hub: HubId) -> str | None:
    """Load a dataset like :func:`read_hub` and return its commit hash, or None if unknown."""
    return _cached_commit(_load(hub, None))


def _load(hub: HubId, hint: str | None) -> datasets.DatasetDict:
    """Load a dataset and verify that it is at the requested commit."""
    try:
        loaded = datasets.load_dataset(hub.name, revision=hub.revision)
    except Exception as error:  # several libraries are involved, each with its own exceptions
        name = f"{hub.name}@{hub.revision}" if hub.revision else hub.name
        message = f"Cannot load {name} from the Hub ({' '.join(str(error).split())[:200]})."
        hint = hint or (
            "Check the dataset ID and your connection, or set `data.source` to a local directory "
            "with train.csv and test.csv."
        )
        raise DataError(message, key="data.source", value=hub.spec, hint=hint) from error
    commit = _cached_commit(loaded)
    # When offline, `datasets` falls back to any cached revision and only logs a warning.
    if commit and _COMMIT.fullmatch(hub.revision or "") and commit != hub.revision:
        message = "The revision required by $key = $value is not in the local cache."
        hint = f"Connect to the Hub, or use the cached revision: hub:{hub.name}@{commit}."
        raise DataError(message, key="data.source", value=hub.spec, hint=hint)
    return loaded


def _cached_commit(loaded: datasets.DatasetDict) -> str | None:
    """Return the commit hash, which `datasets` uses as the name of the cache directory."""
    folders = {
        Path(file["filename"]).parent.name for d in loaded.values() for file in d.cache_files
    }
    return next((folder for folder in folders if _COMMIT.fullmatch(folder)), None)
