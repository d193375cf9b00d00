"""Conversion of the ``sites`` argument of ``fedkd.fit`` to named tables and files."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from pandas.api.typing import DataFrameGroupBy

from fedkd._utils.files import suggest_path
from fedkd._utils.frames import index_names, to_pandas, with_index_columns
from fedkd.app.fit.declarations import find_string_codes, split_groups
from fedkd.data.frames import FrameWriter, is_frame
from fedkd.data.readers.sources import ResolvedSource, find_client_files, resolve_sources
from fedkd.data.tensors import converted_type, has_tensors, is_batch, is_torch_dataset, to_frame
from fedkd.data.types.spec import column_names
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice, rescope_error_key

_SPLITS = {"train", "validation", "test"}
_SPLIT_HINT = (
    "Pass a list or dict with one entry per site, such as `[df1, df2]` or `[(X1, y1), (X2, y2)]`. "
    "To split one DataFrame by a column, pass `df.groupby('hospital')`."
)


@dataclass(frozen=True)
class Site:
    """One site's data.

    Attributes:
        name: Its name in the results.
        key: How errors refer to it, such as ``sites['north']``.
        data: Its files, or its DataFrames or Datasets by split.
        unnamed_shape: The shape of one sample if ``X`` has no column names: () for a text, or
            (num_features,). Otherwise None.
        index: The columns that were named levels of a DataFrame's index.
    """

    name: str
    key: str
    data: ResolvedSource | Mapping[str, Any]
    unnamed_shape: tuple[int, ...] | None = None
    index: tuple[str, ...] = ()

    @property
    def frames(self) -> dict[str, pd.DataFrame]:
        """Its DataFrames by split."""
        splits = {} if isinstance(self.data, ResolvedSource) else self.data
        return {split: part for split, part in splits.items() if isinstance(part, pd.DataFrame)}

    @property
    def tensor_type(self) -> str | None:
        """The input type of samples that are neither texts nor table rows."""
        kind = converted_type(self.frames)
        return kind if kind in ("array", "image") else None

    def save(self, writer: FrameWriter) -> str:
        """Return a ``data.source`` that has the site's name and changes with its content.

        Shards and image folders keep their own name and location.
        """
        if not isinstance(self.data, ResolvedSource):
            splits = self.data if len(self.data) > 1 else self.data["train"]
            return writer.save(splits, self.key, self.name)
        files = self.data.files
        if any(len(paths) > 1 or paths[0].is_dir() for paths in files.values()):
            return self.data.spec
        links = {split + path.suffix: path for split, (path,) in files.items()}
        links |= {path.name: path for path in files["train"][0].parent.glob("labels*.json")}
        return writer.link(links, self.key, self.name)


def read_sites(sites: Any, label: str | None) -> tuple[list[Site], str | None, list[Notice]]:
    """Check and name the sites.

    Returns:
        The sites, the name of the label column unless it remains to be inferred, and warnings.

    Raises:
        ValueError: If there are fewer than two sites, one is empty, or their shapes differ.
        TypeError: If a site has an unsupported type.
    """
    notices: list[Notice] = []
    if isinstance(sites, DataFrameGroupBy):
        sites, notices = split_groups(sites)
    entries = _list_entries(sites)
    pairs = [data for data in entries.values() if _is_pair(data)]
    if pairs and label is None:
        name = getattr(pairs[0][1], "name", None)
        label = name if name and isinstance(name, str) else "label"
    if label is None and any(map(_has_tensors, entries.values())):
        label = "label"
    names = list(map(str, sites)) if isinstance(sites, Mapping) else _default_names(entries)
    result = [
        _read_site(name, f"sites[{index!r}]", data, str(label))
        for name, (index, data) in zip(names, entries.items(), strict=True)
    ]
    _check_shapes(result)
    if any(_is_reordered(X, y) for X, y in pairs):
        text = (
            "X and y have the same index in different orders, but rows are matched by position. "
            "To match them by index, pass `y.loc[X.index]`."
        )
        notices.append(Notice(text, code="reordered_labels"))
    return result, label, notices


def count_unused_splits(sites: Sequence[Site], read: Collection[str]) -> Iterator[Notice]:
    """Count the rows of the splits in memory other than "train" and those ``read``."""
    for site in sites:
        splits = {} if isinstance(site.data, ResolvedSource) else site.data
        for split in sorted(splits.keys() - {"train", *read}):
            count = len(splits[split])
            text = f"Left out the {count} rows of `{site.key}[{split!r}]`. Add them to 'train'."
            yield Notice(text, code="unused_rows", count=count)


def keep_string_codes(sites: Sequence[Site]) -> tuple[list[Site], dict[str, str]]:
    """Make numbers that are stored as strings categorical, and return an example per column."""
    named = [site for site in sites if site.unnamed_shape is None]
    examples = find_string_codes([frame for site in named for frame in site.frames.values()])

    def convert(site: Site) -> Site:
        if isinstance(site.data, ResolvedSource) or not examples:
            return site
        frames = {
            split: frame.astype({name: "category" for name in examples if name in frame})
            for split, frame in site.frames.items()
        }
        return replace(site, data={**site.data, **frames})

    return list(map(convert, sites)), {str(name): cell for name, cell in examples.items()}


def _is_reordered(X: Any, y: Any) -> bool:
    if not all(isinstance(part, pd.Series | pd.DataFrame) for part in (X, y)):
        return False
    return not X.index.equals(y.index) and set(X.index) == set(y.index)


def _list_entries(sites: Any) -> dict[Any, Any]:
    """Return each site's data by its key or position."""
    if isinstance(sites, str | os.PathLike):
        sites = find_client_files(_existing_path(sites, "sites")) or [sites]
    if is_frame(sites) or isinstance(sites, np.ndarray) or not isinstance(sites, Iterable):
        message = "$key must hold several sites, but it is a single $value."
        raise ArgumentTypeError(message, key="sites", value=type(sites).__name__, hint=_SPLIT_HINT)
    entries = dict(sites) if isinstance(sites, Mapping) else dict(enumerate(sites))
    if len(entries) < 2:
        message = "$key must hold at least two sites, but it has $value."
        raise ArgumentError(message, key="sites", value=len(entries), hint=_SPLIT_HINT)
    if entries.keys() <= _SPLITS:
        message = "$key holds the splits $value of one dataset, rather than sites."
        raise ArgumentError(message, key="sites", value=list(entries), hint=_SPLIT_HINT)
    return entries


def _default_names(entries: Mapping[int, Any]) -> list[str]:
    """Name files after themselves or their directories, and anything else by its position."""
    paths = [Path(data) for data in entries.values() if isinstance(data, str | os.PathLike)]
    for names in ([path.stem for path in paths], [path.parent.name for path in paths]):
        if len({name for name in names if name[:1].isalnum()}) == len(entries):
            return names
    return [f"site-{index}" for index in entries]


def _existing_path(name: str | os.PathLike[str], key: str) -> Path:
    path = Path(name).expanduser()
    if not os.path.exists(path):  # noqa: PTH110  # `Path.exists` raises for a long text
        message = "$key is $value, but there is no such file or directory."
        raise ArgumentError(message, key=key, value=str(name), suggestion=suggest_path(path))
    return path.absolute()


def _is_pair(data: Any) -> bool:
    return isinstance(data, tuple | list) and len(data) == 2


def _read_site(name: str, key: str, data: Any, label: str) -> Site:
    if isinstance(data, str | os.PathLike):
        with rescope_error_key("data.source", key):
            (source,) = resolve_sources(str(_existing_path(data, key)))
        return Site(name, key, source)
    if _has_tensors(data):
        return _read_tensors(name, key, data, label)
    shape = None
    if _is_pair(data):
        inputs, shape = _read_inputs(data[0], key)
        data = _add_labels(inputs, data[1], label, key)
    splits = data if isinstance(data, Mapping) and "train" in data else {"train": data}
    frames = {split: _check_frame(part, key) for split, part in splits.items()}
    index = tuple(index_names(frames["train"]))
    frames = {split: with_index_columns(frame, index) for split, frame in frames.items()}
    return Site(name, key, frames, shape, index)


def _has_tensors(data: Any) -> bool:
    """Whether a site or its splits are torch data, or arrays with more axes than a table."""
    if isinstance(data, Mapping):
        return "train" in data and all(map(has_tensors, data.values()))
    if _is_pair(data) and is_batch(data[0]):
        return data[0].ndim > 2 or not isinstance(data[0], np.ndarray)
    return is_torch_dataset(data)


def _read_tensors(name: str, key: str, data: Any, label: str) -> Site:
    data = tuple(data) if _is_pair(data) else data
    splits = data if isinstance(data, Mapping) else {"train": data}
    frames = {split: to_frame(part, key, label) for split, part in splits.items()}
    if label not in frames["train"]:
        raise ArgumentError("$key has no labels.", key=key, hint="Its items must be `(x, y)`.")
    shapes = {"text": (), "table": (frames["train"].shape[1] - 1,)}
    return Site(name, key, frames, shapes.get(str(converted_type(frames))))


def _check_frame(data: Any, key: str) -> Any:
    """Return a DataFrame or Dataset that has rows and distinct column names."""
    if not is_frame(data):
        message = "$key must be a DataFrame, a Dataset, a file or an (X, y) pair, not $value."
        raise ArgumentTypeError(message, key=key, value=type(data).__name__, hint=_SPLIT_HINT)
    frame = to_pandas(data)
    if not len(frame):
        raise ArgumentError("$key has no rows.", key=key, code="empty_site", hint="Leave it out.")
    names = pd.Index(map(str, column_names(frame) or ()))
    if names.has_duplicates:
        message = "$key has several columns named $value."
        raise ArgumentError(message, key=key, value=names[names.duplicated()][0], hint="Keep one.")
    return frame


def _read_inputs(X: Any, key: str) -> tuple[pd.DataFrame, tuple[int, ...] | None]:
    """Return ``X`` as a DataFrame, and its :attr:`Site.unnamed_shape`."""
    if is_frame(X):
        return pd.DataFrame(to_pandas(X)), None
    if hasattr(X, "toarray"):
        hint = "Convert it with `.toarray()`, or pass the texts themselves."
        raise ArgumentTypeError("X of $key is sparse, but must be dense.", key=key, hint=hint)
    array = np.asarray(X, None if hasattr(X, "shape") else object)
    if array.ndim == 1 and all(isinstance(cell, str) for cell in array[~pd.isna(array)]):
        return pd.DataFrame({"text": array}), ()
    if array.ndim != 2 or not array.shape[1]:
        message = "X of $key must be texts or have shape (num_samples, num_features), not $value."
        hint = "Reshape it with `X.reshape(len(X), -1)`, or pass a numeric array of any shape."
        raise ArgumentError(message, key=key, value=array.shape, hint=hint)
    return pd.DataFrame(array).add_prefix("x").infer_objects(), array.shape[1:]


def _add_labels(inputs: pd.DataFrame, y: Any, label: str, key: str) -> pd.DataFrame:
    """Append ``y`` as a column. As in scikit-learn, rows are matched by position, not index."""
    labels = np.asarray(y, object)
    if labels.shape not in ((len(inputs),), (len(inputs), 1)):
        message = f"X of $key has {len(inputs)} samples, but y has shape $value."
        raise ArgumentError(message, key=key, value=labels.shape, hint="Pass one label per sample.")
    if label in inputs:
        message = "X of $key contains the label column $value."
        hint = "Drop it from X. If it is a feature, give y another name with `label`."
        raise ArgumentError(message, key=key, value=label, hint=hint)
    column = y.iloc[:, 0] if isinstance(y, pd.DataFrame) else y
    is_categorical = isinstance(getattr(column, "dtype", None), pd.CategoricalDtype)
    return inputs.assign(**{label: pd.Categorical(column) if is_categorical else labels.ravel()})


def _check_shapes(sites: Sequence[Site]) -> None:
    """Refuse inputs that can be matched neither by name nor by position."""

    def describe(site: Site) -> str:
        if site.unnamed_shape is None:
            return f"{site.tensor_type}s" if site.tensor_type else "named columns"
        return f"{site.unnamed_shape[0]} unnamed columns" if site.unnamed_shape else "only texts"

    first, *others = sites
    for site in others:
        if describe(site) != describe(first):
            message = f"$key has {describe(site)}, but `{first.key}` has {describe(first)}."
            hint = "Pass the same form for all sites. Only named columns may differ between them."
            raise ArgumentError(message, key=site.key, code="different_inputs", hint=hint)
