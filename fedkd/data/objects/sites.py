"""The :class:`SiteData`: one party's data under the name of the argument that they came in."""

import os
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import pandas as pd

from fedkd._utils.file_access import suggest_path
from fedkd.columns.dataframes import index_names, is_dataframe, with_index_columns
from fedkd.columns.names import column_key, column_name, name_columns
from fedkd.data.objects.arrow_tables import to_arrow
from fedkd.data.objects.conversion import GROUPS, converted_type, has_groups, read_split, to_frames
from fedkd.data.readers.sources import ResolvedSource, resolve_sources, split_key
from fedkd.data.types.dataset_items import Items
from fedkd.data.types.python_samples import column_names
from fedkd.errors import ArgumentError, rescope_error_key

SERVER_KEY = "server.source"
SPLITS = frozenset({"train", "validation", "test"})


@dataclass(frozen=True, eq=False)
class SiteData:
    """The data of a client or of the server, or a transfer set.

    :func:`read_site` creates one, and :func:`to_tables` completes it once the names of the label
    and group columns are known.

    Attributes:
        name: Its name in the results.
        key: How errors refer to it, such as ``sites['north']``.
        splits: Its data in memory by split: DataFrames, Hugging Face Datasets and, until
            :func:`to_tables`, ``Items``.
        files: Its files, if it has no data in memory.
        unnamed_shape: The shape of one sample if ``X`` has no column names: () for a text, or
            (num_features,). Otherwise None.
        index: The columns that were named levels of a DataFrame's index.
        columns: The columns that will be read, or None if any may be.
        given: Its DataFrames by split with the user's own headings, for the user's own models.
    """

    name: str
    key: str
    splits: Mapping[str, Any] = field(default_factory=dict, repr=False)
    files: ResolvedSource | None = None
    unnamed_shape: tuple[int, ...] | None = None
    index: tuple[str, ...] = ()
    columns: Collection[str] | None = None
    given: Mapping[str, pd.DataFrame] = field(default_factory=dict, repr=False)

    @property
    def frames(self) -> dict[str, pd.DataFrame]:
        """Its DataFrames by split."""
        return {name: part for name, part in self.splits.items() if isinstance(part, pd.DataFrame)}

    @property
    def input_type(self) -> str | None:
        """The input type of samples that have no column names."""
        return converted_type(self.splits.get("train"))

    @property
    def tensor_type(self) -> str | None:
        """The input type of samples that are neither texts nor table rows."""
        return self.input_type if self.input_type in ("array", "image") else None

    @cached_property
    def source(self) -> ResolvedSource:
        """Its files or Arrow tables, which the readers take alike."""
        if self.files:
            return replace(self.files, name=self.name, key=self.key)
        tables = {
            split: to_arrow(part, split_key(self.key, split), self.columns)
            for split, part in self.splits.items()
        }
        return ResolvedSource(self.name, f"`{self.key}`", tables=tables, key=self.key)


def by_split(data: Any) -> Mapping[str, Any]:
    """Return a site's data by the names of its splits."""
    is_split = isinstance(data, Mapping) and data.keys() & SPLITS
    return data if is_split else {"train": data}


def read_site(data: Any, name: str, key: str) -> SiteData:
    """Read a file, a table, a Dataset, ``(X, y)``, unlabeled samples, or a dict of such splits.

    Raises:
        ValueError: If a file or the training split is missing.
        TypeError: If the data have an unsupported type.
    """
    splits = by_split(data)
    if "train" not in splits or not all(re.fullmatch(r"\w[\w .-]{0,99}", str(s)) for s in splits):
        message = "$key needs a 'train' split, and plain names for any others, but it has $value."
        raise ArgumentError(message, key=key, value=list(splits))
    if all(isinstance(part, str | os.PathLike) for part in splits.values()):
        return SiteData(name, key, files=_resolve_files(data, key))
    return SiteData(
        name, key, {s: read_split(part, split_key(key, s)) for s, part in splits.items()}
    )


def to_tables(
    sites: Sequence[SiteData], settings: Mapping[str, Any], index: Collection[str] | None = None
) -> list[SiteData]:
    """Convert every split to a table, and match the classes of all sites by name.

    Args:
        sites: The results of :func:`read_site`.
        settings: The run's unvalidated ``[data]`` table, which names the columns.
        index: The levels of a DataFrame's index that become columns. None means all named ones.

    Raises:
        ValueError: If a split is empty or invalid, or the classes cannot be matched.
    """
    parts = {split_key(s.key, split): part for s in sites for split, part in s.splits.items()}
    frames = to_frames(parts, settings)
    roles = [name for key, name in settings.items() if key.endswith("_column")] + ["label", GROUPS]

    def convert(site: SiteData) -> SiteData:
        if site.files:
            return site
        own = {
            s: _check_frame(frames[split_key(site.key, s)], site.key, roles) for s in site.splits
        }
        levels = tuple(name for name in index_names(own["train"]) if index is None or name in index)
        shape: tuple[int, ...] | None = None
        if isinstance(site.splits["train"], Items):
            shapes = {"text": (), "table": (len(own["train"].columns.difference(roles)),)}
            shape = shapes.get(str(converted_type(own["train"])))
        own = {split: with_index_columns(frame, levels) for split, frame in own.items()}
        given = {split: frames[split_key(site.key, split)] for split in site.splits}
        given = {s: with_index_columns(f, levels) for s, f in given.items() if is_dataframe(f)}
        return replace(site, splits=own, unnamed_shape=shape, index=levels, given=given)

    return list(map(convert, sites))


def find_group_column(sites: Sequence[SiteData], given: str | None) -> str | None:
    """Return the column for the groups of ``(X, y, groups)``, or None if no site has that form.

    Raises:
        ValueError: If only some of the samples have groups.
    """
    parts = {
        split_key(site.key, split): part
        for site in sites
        for split, part in (site.splits or {"train": site.files}).items()
    }
    if not any(map(has_groups, parts.values())):
        return None
    for key, part in parts.items():
        # Other forms can have a column of that name, if the user chose it.
        is_unnamed = isinstance(part, Items) and not part.is_named
        if not has_groups(part) and (is_unnamed or not given):
            hint = "Pass every site and split as `(X, y, groups)`."
            message = "$key has no groups, but other samples do."
            raise ArgumentError(message, key=key, code="missing_groups", hint=hint)
    return given or GROUPS


def _check_frame(frame: Any, key: str, roles: Collection[object]) -> Any:
    """Return a DataFrame or Dataset that has rows, with its columns named as a file's would be."""
    if not len(frame):
        raise ArgumentError("$key has no rows.", key=key, code="empty_site", hint="Leave it out.")
    headings = list(column_names(frame) or ())
    counts = Counter(map(column_name, headings))
    role_keys = set(map(column_key, filter(None, roles)))
    for name, count in counts.items():
        if count > 1 and (not name or column_key(name) in role_keys or not is_dataframe(frame)):
            message = "$key has several columns named $value."
            raise ArgumentError(message, key=key, value=name, hint="Keep one.")
    pairs = zip(headings, name_columns(headings), strict=True)
    names = [heading if str(heading) == name else name for heading, name in pairs]
    # Renaming may copy the frame.
    return frame.set_axis(names, axis=1) if is_dataframe(frame) and names != headings else frame


def existing_path(name: str | os.PathLike[str], key: str) -> Path:
    """Return an argument as an absolute path, or raise ``ValueError`` if nothing is there."""
    path = Path(name).expanduser()
    if not os.path.exists(path):  # noqa: PTH110  # `Path.exists` raises for a long text
        message = "$key is $value, but there is no such file or directory."
        raise ArgumentError(message, key=key, value=str(name), suggestion=suggest_path(path))
    return path.absolute()


def _resolve_files(data: Any, key: str) -> ResolvedSource:
    """Locate a site's file or directory, or its one file per split."""
    with rescope_error_key("data.source", key):
        if not isinstance(data, Mapping):
            return resolve_sources(str(existing_path(data, key)))[0]
        paths = {split: existing_path(file, key) for split, file in data.items()}
        if any(path.is_dir() for path in paths.values()):
            hint = "Put the directories into one, as train and test, and pass that."
            raise ArgumentError("Each split of $key must be one file.", key=key, hint=hint)
        return resolve_sources({split: str(path) for split, path in paths.items()})[0]
