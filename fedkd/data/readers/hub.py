"""Data sets of the Hugging Face hub, read as tables."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import datasets

from fedkd.data.readers.files import quiet_datasets, read_dataset
from fedkd.data.readers.tables import ColumnNames, RawTable
from fedkd.errors import DataError, expected

_COMMIT = re.compile("[0-9a-f]{40}")


@dataclass(frozen=True)
class HubId:
    """A data set on the hub: as the scenario spells it, its id, and its revision."""

    spec: str
    name: str
    revision: str | None


def read_hub(
    hub: HubId, columns: ColumnNames, splits: Sequence[str], hint: str | None = None
) -> tuple[dict[str, RawTable], tuple[str, ...]]:
    """Load a data set from the hub or its local cache.

    Args:
        hub: the data set.
        columns: which columns to read.
        splits: names of the splits to read.
        hint: what to try where it cannot be loaded, instead of the usual advice.

    Returns:
        The splits that were read, and the names of all.

    Raises:
        DataError: it cannot be loaded, or lacks a column or the split "train".
    """
    with quiet_datasets():
        loaded = _load(hub, hint)
        if "train" not in loaded:
            relation = f"hold a split train, not only {', '.join(loaded)}"
            raise DataError(expected("data.source", hub.spec, relation, "one that does"))
        tables = {
            split: read_dataset(loaded[split], f"{hub.name}:{split}", columns)
            for split in loaded
            if split in splits
        }
    return tables, tuple(loaded)


def hub_commit(hub: HubId) -> str | None:
    """Return the commit of a data set that :func:`read_hub` reads, None where nothing tells.

    Raises :class:`DataError` as it does.
    """
    return _cached_commit(_load(hub, None))


def _load(hub: HubId, hint: str | None) -> datasets.DatasetDict:
    """Load a data set, and check that it is of the commit that was asked for."""
    try:
        loaded = datasets.load_dataset(hub.name, revision=hub.revision)
    except Exception as error:  # the hub raises a dozen kinds, from several libraries
        raise DataError(_unreachable(hub, error, hint)) from error
    commit = _cached_commit(loaded)
    # Without a connection `datasets` takes whatever lies in its cache, and only logs that.
    if commit and _COMMIT.fullmatch(hub.revision or "") and commit != hub.revision:
        raise DataError(
            expected(
                "data.source",
                hub.spec,
                f"be at hand at its revision, not only at {commit}",
                f"a connection to the hub, or hub:{hub.name}@{commit}",
            )
        )
    return loaded


def _cached_commit(loaded: datasets.DatasetDict) -> str | None:
    """Return the commit after which `datasets` has named the folder of its cache."""
    folders = {
        Path(file["filename"]).parent.name for d in loaded.values() for file in d.cache_files
    }
    return next((folder for folder in folders if _COMMIT.fullmatch(folder)), None)


def _unreachable(hub: HubId, error: Exception, hint: str | None) -> str:
    reason = " ".join(str(error).split())[:200]
    hint = hint or (
        "checking the id and the connection, or fetching the files elsewhere and giving "
        "data.source the path of a folder that holds train.csv and test.csv"
    )
    at = f" at {hub.revision}" if hub.revision else ""
    return expected(
        "data.source", hub.spec, f"load from the hub as {hub.name}{at} ({reason})", hint
    )
