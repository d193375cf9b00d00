"""Catalog of the datasets that ``data.source`` accepts by name."""

from __future__ import annotations

import os
import tomllib
from functools import cache
from pathlib import Path

from pydantic import Field

from fedkd.scenario.base import BaseConfig

DATA_ENV_VAR = "FEDKD_DATA"


class CatalogEntry(BaseConfig):
    """Metadata of a named dataset.

    Attributes:
        name: Name used in ``data.source``.
        folder: Subdirectory of ``$FEDKD_DATA`` that contains the files.
        origin: Description of the upstream source.
        license: License exactly as stated upstream.
        columns: Column names.
        labels: Class names, indexed by the integer labels in the files.
        values: Ordinal value of each class.
        coordinates: Coordinates of each class, by name.
        hub: Dataset ID on the Hugging Face Hub.
        revision: Pinned Hub commit.
        hub_label: Name of the label column on the Hub.
        files: File name of each split.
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
        """The ordinal values as one-dimensional coordinates, by class name."""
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
        """Return instructions for obtaining the dataset manually."""
        root = os.environ.get(DATA_ENV_VAR)
        return (
            f"Create {', '.join(self.files.values())} (UTF-8; columns {', '.join(self.columns)}; "
            f"labels 0 to {len(self.labels) - 1}) from {self.origin}. Put them in "
            f"${DATA_ENV_VAR}/{self.folder} ({DATA_ENV_VAR} is {root or 'not set'}), or set "
            f"`data.source` to their directory. Upstream license: {self.license}."
        )


@cache
def load_catalog() -> dict[str, CatalogEntry]:
    """Load the dataset catalog, keyed by name."""
    text = Path(__file__).with_name("catalog.toml").read_text(encoding="utf-8")
    entries = tomllib.loads(text).items()
    return {
        name: CatalogEntry(**{"name": name, "folder": name} | values) for name, values in entries
    }
