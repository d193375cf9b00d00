"""Recipes of the datasets that ``data.source`` accepts by name, and their local directories."""

import hashlib
import os
import tomllib
from collections.abc import Collection
from functools import cache
from pathlib import Path

from pydantic import Field

from fedkd._utils.files import read_text_or_none
from fedkd.config import BaseConfig
from fedkd.errors import DataError, closest

DATA_ENV_VAR = "FEDKD_DATA"
FINGERPRINT_FILE = ".recipe"


class RemoteFile(BaseConfig):
    """An upstream file. ``base_url`` and ``pattern`` default to those of its recipe."""

    path: str
    size: int
    sha256: str
    split: str = "train"
    domain: str | None = None
    base_url: str | None = None
    pattern: str | None = None


class Recipe(BaseConfig):
    """Download and conversion settings of a dataset, documented in recipes.toml."""

    folder: str
    description: str
    license: str
    labels: tuple[str, ...]
    values: tuple[float, ...] | None = None
    coordinates: dict[str, tuple[float, ...]] | None = None
    splits: dict[str, str] = Field({s: f"{s}.csv" for s in ("train", "validation", "test")})
    base_url: str
    files: tuple[RemoteFile, ...]
    format: str = "regex"
    pattern: str = ""
    columns: dict[str, str] = Field({})
    label_map: dict[str, str] = Field({})
    max_words: int | None = None
    hold_out: dict[str, float] = Field({})

    @property
    def points(self) -> dict[str, tuple[float, ...]] | None:
        """The ordinal values as one-dimensional coordinates, by class name."""
        if self.values is None:
            return None
        return {n: (v,) for n, v in zip(self.labels, self.values, strict=True)}

    @property
    def sites(self) -> dict[str, str]:
        """The converted file of each site, if the dataset has one file per site."""
        names = [file.domain for file in self.files] if self.format == "sites" else []
        return {name: f"{name}.csv" for name in names if name}

    @property
    def fingerprint(self) -> str:
        """A hash that invalidates the converted files when the recipe changes."""
        fields = self.model_dump_json(exclude={"description", "license", "splits"})
        return hashlib.sha256(fields.encode()).hexdigest()


@cache
def load_catalog() -> dict[str, Recipe]:
    """Load the recipes, keyed by dataset name."""
    tables = tomllib.loads(Path(__file__).with_suffix(".toml").read_text(encoding="utf-8"))
    return {
        name: Recipe(**{"folder": name} | tables[table.get("folder", name)] | table)
        for name, table in tables.items()
    }


def dataset_name(source: str) -> str | None:
    """Return the named dataset that a source refers to, or None for any other source.

    Example:
        >>> [dataset_name(s) for s in ("sst2", "heart_disease:va", "heart_disease/va.csv")]
        ['sst2', 'heart_disease', None]
    """
    name, colon, site = source.partition(":")
    recipe = load_catalog().get(name)
    return name if recipe and (not colon or site in recipe.sites) else None


def bundled_schema(name: str) -> Path | None:
    """Return the handwritten Table Schema of a named dataset, if it has one."""
    file = Path(__file__).with_name("schemas") / f"{name}.json"
    return file if name in load_catalog() and file.is_file() else None


def dataset_cache() -> Path:
    """Return the directory of downloaded datasets."""
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "fedkd", "datasets")


def find_dataset(name: str) -> Path | None:
    """Return a dataset's directory in ``$FEDKD_DATA`` or else in the cache, if there is one."""
    recipe = load_catalog().get(name)
    root = os.environ.get(DATA_ENV_VAR)
    if root:
        folder = Path(root, recipe.folder if recipe else name).expanduser()
        if folder.is_dir():
            return folder
    if recipe is None:
        return None
    folder = dataset_cache() / recipe.folder
    return folder if read_text_or_none(folder / FINGERPRINT_FILE) == recipe.fingerprint else None


def unknown_name_error(noun: str, key: str, name: str, choices: Collection[str]) -> DataError:
    """Build the error for a name that does not exist, with the closest match as a suggestion.

    Args:
        noun: What the name refers to, such as "column", "class", "split" or "domain".
        key: The setting that contains the name.
        name: The unknown name.
        choices: The names that exist.
    """
    message = f"$key refers to $value, but there is no such {noun}."
    hint = f"Available: {', '.join(choices) or 'none'}."
    return DataError(message, key=key, value=name, suggestion=closest(name, choices), hint=hint)
