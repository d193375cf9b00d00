"""The data sets that are known by name, and how to get those that are not at hand."""

from __future__ import annotations

import os
import tomllib
from functools import cache
from pathlib import Path

from pydantic import Field

from fedkd.scenario.base import BaseConfig

DATA_ENV_VAR = "FEDKD_DATA"


class CatalogEntry(BaseConfig):
    """One data set: its files, columns and labels, and where to get it.

    Attributes:
        name: what ``data.source`` calls it.
        folder: its folder below ``$FEDKD_DATA``.
        origin: where the files come from, in words.
        license: what that source states, and nothing more.
        columns: the columns of its files.
        labels: the label names; a row's label is an index into them.
        values: position of each label on a line.
        coordinates: point of each label by name.
        hub: id of the data set on the Hugging Face hub.
        revision: the commit there that it is pinned to.
        hub_label: column of the labels there.
        files: file name of each split.
    """

    name: str
    folder: str
    origin: str
    license: str
    columns: tuple[str, ...]
    labels: tuple[str, ...]
    values: tuple[float, ...] | None = None
    coordinates: dict[str, tuple[float, ...]] | None = None
    hub: str | None = None
    revision: str | None = None
    hub_label: str = "label"
    files: dict[str, str] = Field({s: f"{s}.csv" for s in ("train", "validation", "test")})

    @property
    def points(self) -> dict[str, tuple[float, ...]] | None:
        """The ordinal values by label name, as points on a line."""
        if self.values is None:
            return None
        return {n: (v,) for n, v in zip(self.labels, self.values, strict=True)}

    def local_files(self) -> dict[str, Path]:
        """Return the file of each split that exists under ``$FEDKD_DATA/<folder>``."""
        root = os.environ.get(DATA_ENV_VAR)
        if not root:
            return {}
        paths = {split: Path(root) / self.folder / file for split, file in self.files.items()}
        return {split: path for split, path in paths.items() if path.is_file()}

    def download_hint(self) -> str:
        """Return what to fetch, from where, and where to put it."""
        root = os.environ.get(DATA_ENV_VAR)
        setting = f"now {root!r}" if root else "not set now"
        return (
            f"putting {', '.join(self.files.values())} (UTF-8, columns {', '.join(self.columns)}; "
            f"label = 0 … {len(self.labels) - 1}) made from {self.origin} into "
            f"${DATA_ENV_VAR}/{self.folder} ({DATA_ENV_VAR} is {setting}), or giving data.source "
            f"the path of a folder that holds them. License as stated: {self.license}"
        )


@cache
def load_catalog() -> dict[str, CatalogEntry]:
    """Return every known data set by name."""
    text = Path(__file__).with_name("catalog.toml").read_text(encoding="utf-8")
    entries = tomllib.loads(text).items()
    return {
        name: CatalogEntry(**{"name": name, "folder": name} | values) for name, values in entries
    }
