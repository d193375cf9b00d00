"""Conversion of the ``sites`` argument of ``fedkd.fit`` to named tables and files."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from pandas.api.typing import DataFrameGroupBy

from fedkd._utils.file_access import suggest_path
from fedkd.columns.dataframes import (
    from_records,
    index_names,
    is_dataframe,
    is_records,
    to_pandas,
    with_index_columns,
)
from fedkd.columns.names import column_name
from fedkd.data.objects.conversion import (
    GROUPS,
    converted_type,
    is_array_list,
    is_batch,
    is_labeled_batch,
    read_groups,
    read_items,
    to_frame,
    to_frames,
    wanted_columns,
)
from fedkd.data.objects.pandas_metadata import find_string_codes, split_groups
from fedkd.data.objects.snapshots import FrameWriter, is_frame
from fedkd.data.readers.sources import ResolvedSource, find_client_files, resolve_sources
from fedkd.data.samples import format_truncated
from fedkd.data.types.base import check_one_shape
from fedkd.data.types.dataset_items import Items, is_dataset, read_dataset
from fedkd.data.types.image_paths import refuse_guessed_paths
from fedkd.data.types.spec import column_names
from fedkd.errors import (
    SEE_MULTI_LABEL,
    ArgumentError,
    ArgumentTypeError,
    Notice,
    rescope_error_key,
)

SERVER_KEY = "server.source"
_SPLITS = {"train", "validation", "test"}
_LABEL_NAMES = ("label", "labels", "target", "y")
_SITES_HINT = (
    "Pass a list or dict with one entry per site, such as `[df1, df2]` or `[(X1, y1), (X2, y2)]`. "
    "To split one DataFrame by a column, pass `df.groupby('hospital')`."
)
_SPLITS_HINT = (
    "Pass a site's splits as `{'train': train, 'test': test}`, and a DataLoader as its `.dataset`."
)


@dataclass(frozen=True)
class SiteData:
    """One site's data.

    Attributes:
        name: Its name in the results.
        key: How errors refer to it, such as ``sites['north']``.
        data: Its files, or its DataFrames or Datasets by split.
        unnamed_shape: The shape of one sample if ``X`` has no column names: () for a text, or
            (num_features,). Otherwise None.
        index: The columns that were named levels of a DataFrame's index.
        groups: The column with the groups of ``(X, y, groups)``, if it was given in that form.
    """

    name: str
    key: str
    data: ResolvedSource | Mapping[str, Any]
    unnamed_shape: tuple[int, ...] | None = None
    index: tuple[str, ...] = ()
    groups: str | None = None

    @property
    def splits(self) -> Mapping[str, Any]:
        """Its data in memory by split."""
        return {} if isinstance(self.data, ResolvedSource) else self.data

    @property
    def frames(self) -> dict[str, pd.DataFrame]:
        """Its DataFrames by split."""
        return {name: part for name, part in self.splits.items() if isinstance(part, pd.DataFrame)}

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


def read_sites(
    sites: Any,
    label: str | None,
    settings: Mapping[str, Any],
    *,
    needs_labels: bool = True,
    server: Any = None,
) -> tuple[list[SiteData], SiteData | None, str | None, list[Notice]]:
    """Check and name the sites.

    Args:
        sites: The argument of ``fit``.
        label: The name of the label column, if it was given.
        settings: The keys of the ``[data]`` table that were given.
        needs_labels: If false, a site can be a plain sequence of texts.
        server: The value of ``server.source``, which can have any form that a site can.

    Returns:
        The sites, the server's data if they are in memory or in local files, the name of the label
        column unless it remains to be inferred, and warnings.

    Raises:
        ValueError: If there are fewer than two sites, one is empty, or their shapes differ.
        TypeError: If a site has an unsupported type.
    """
    notices: list[Notice] = []
    if isinstance(sites, DataFrameGroupBy):
        sites, notices = split_groups(sites)
    entries = _list_entries(sites)
    if not needs_labels:
        entries = {i: _texts_as_frame(data, f"sites[{i!r}]") for i, data in entries.items()}
    given = (part for data in (*entries.values(), server) for part in _by_split(data).values())
    pairs = list(filter(is_pair, given))
    if pairs and label is None:
        name = getattr(pairs[0][1], "name", None)
        label = column_name(name) if name and isinstance(name, str) else "label"
    names = list(map(str, sites)) if isinstance(sites, Mapping) else _default_names(entries)
    group = settings.get("group_column") or GROUPS
    result = [
        _read_site(name, f"sites[{index!r}]", data, str(label), group)
        for name, (index, data) in zip(names, entries.items(), strict=True)
    ]
    if any(site.groups for site in result):
        settings = {**settings, "group_column": group}
        _check_groups(entries, group)
    # Only the run can look up the name of a dataset, and it also reports a missing file.
    is_name = isinstance(server, str) and not Path(server).expanduser().exists()
    has_server = server is not None and not is_name
    if has_server:
        result.append(_read_site("server", SERVER_KEY, server, str(label), group))
    items = [part for site in result for part in site.splits.values() if isinstance(part, Items)]
    if items and label is None and needs_labels:
        label = _find_label(items[0])
    settings = {**settings, "label_column": label or "label"}
    result = _convert_sites(result, settings)
    notices += _find_unused_columns(items, settings)
    own = result.pop() if has_server else None
    # Where one side names its columns, the other's are matched with them as "text", or x0, x1, ...
    is_positional = own and None not in (own.unnamed_shape, result[0].unnamed_shape)
    _check_shapes([*result, own] if own and is_positional else result)
    if any(_is_reordered(X, y) for X, y, *_ in pairs):
        text = (
            "X and y have the same index in different orders, but rows are matched by position. "
            "To match them by index, pass `y.loc[X.index]`."
        )
        notices.append(Notice(text, code="reordered_labels"))
    return result, own, label, notices


def count_unused_splits(sites: Sequence[SiteData], read: Collection[str]) -> Iterator[Notice]:
    """Count the rows of the splits in memory other than "train" and those ``read``."""
    for site in sites:
        for split in sorted(site.splits.keys() - {"train", *read}):
            count = len(site.splits[split])
            text = f"Left out the {count} rows of `{site.key}[{split!r}]`. Add them to 'train'."
            yield Notice(text, code="unused_rows", count=count)


def keep_string_codes(sites: Sequence[SiteData]) -> tuple[list[SiteData], dict[str, str]]:
    """Make numbers that are stored as strings categorical, and return an example per column."""
    named = [site for site in sites if site.unnamed_shape is None]
    examples = find_string_codes([frame for site in named for frame in site.frames.values()])

    def convert(site: SiteData) -> SiteData:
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
    is_one_site = is_frame(sites) or is_dataset(sites) or isinstance(sites, np.ndarray)
    if is_one_site or not isinstance(sites, Iterable):
        message = "$key must hold several sites, but it is a single $value."
        raise ArgumentTypeError(message, key="sites", value=type(sites).__name__, hint=_SITES_HINT)
    entries = dict(sites) if isinstance(sites, Mapping) else dict(enumerate(sites))
    if len(entries) < 2:
        message = "$key must hold at least two sites, but it has $value."
        raise ArgumentError(message, key="sites", value=len(entries), hint=_SITES_HINT)
    if entries.keys() <= _SPLITS:
        message = "$key holds the splits $value of one dataset, rather than sites."
        raise ArgumentError(message, key="sites", value=list(entries), hint=_SITES_HINT)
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


def _texts_as_frame(data: Any, key: str) -> Any:
    """Give a plain sequence of texts a column. Other data is returned unchanged."""
    if not isinstance(data, list | tuple | pd.Series | np.ndarray):
        return data
    if any(isinstance(item, str) for item in data):
        return pd.DataFrame({"text": list(data)})
    if all(pd.isna(item) is True for item in data):
        raise ArgumentError("$key has no texts.", key=key, code="empty_site", hint="Leave it out.")
    has_lists = all(isinstance(item, list | np.ndarray) for item in data)
    if has_lists and not (is_pair(data) and len(data[0]) == len(data[1])):
        message = "$key must have one string per document, rather than a list of tokens."
        hint = "Pass the raw texts, or `[' '.join(tokens) for tokens in documents]`."
        raise ArgumentTypeError(message, key=key, code="tokenized_texts", hint=hint)
    return data


def is_pair(data: Any) -> bool:
    """Return whether a site's data has the form ``(X, y)`` or ``(X, y, groups)``."""
    return isinstance(data, tuple | list) and len(data) in (2, 3) and not is_records(data)


def _check_groups(entries: Mapping[Any, Any], column: str) -> None:
    """Refuse a site or split without groups, given that another is ``(X, y, groups)``."""
    for index, data in entries.items():
        for split, part in _by_split(data).items():
            # Other forms can have a column of that name, if the user chose it.
            if len(part) == 2 if is_pair(part) else column == GROUPS:
                message = "$key has no groups, but other samples do."
                key = _split_key(f"sites[{index!r}]", split)
                hint = "Pass every site and split as `(X, y, groups)`."
                raise ArgumentError(message, key=key, code="missing_groups", hint=hint)


def _by_split(data: Any) -> Mapping[str, Any]:
    """Return a site's data by the names of its splits."""
    return data if isinstance(data, Mapping) and "train" in data else {"train": data}


def _read_site(name: str, key: str, data: Any, label: str, group: str) -> SiteData:
    splits = _by_split(data)
    if all(isinstance(part, str | os.PathLike) for part in splits.values()):
        return SiteData(name, key, _resolve_files(data, key))
    shape = None
    groups = None
    parts = {}
    for split, given in splits.items():
        part = given
        if is_pair(given):
            part, shape = _read_pair(given[0], given[1], label, _split_key(key, split))
            if len(given) == 3:
                part = _add_groups(part, given[2], group, _split_key(key, split))
                groups = group
        read = from_records(read_dataset(part, _split_key(key, split)))
        parts[split] = read if isinstance(read, Items) else _check_frame(read, key)
    index = tuple(index_names(parts["train"]))
    parts = {split: with_index_columns(part, index) for split, part in parts.items()}
    return SiteData(name, key, parts, shape, index, groups)


def _resolve_files(data: Any, key: str) -> ResolvedSource:
    """Locate a site's file or directory, or its one file per split."""
    with rescope_error_key("data.source", key):
        if not isinstance(data, Mapping):
            return resolve_sources(str(_existing_path(data, key)))[0]
        paths = {split: _existing_path(file, key) for split, file in data.items()}
        if any(path.is_dir() for path in paths.values()):
            hint = "Put the directories into one, as train and test, and pass that."
            raise ArgumentError("Each split of $key must be one file.", key=key, hint=hint)
        return resolve_sources({split: str(path) for split, path in paths.items()})[0]


def read_server_pair(pair: Any, *, text: str, label: str, group: str) -> Any:
    """Return the server's ``(X, y)`` and any groups as items, or a DataFrame with these columns.

    Args:
        pair: ``(X, y)`` or ``(X, y, groups)``, each with one entry per sample.
        text: The name of the input column, if ``X`` is a sequence of texts.
        label: The name of the column for ``y``.
        group: The name of the column for ``groups``.
    """
    if is_labeled_batch(pair):
        return read_items(pair, SERVER_KEY)
    data, shape = _read_pair(pair[0], pair[1], label, SERVER_KEY)
    if len(pair) == 3:
        data = _add_groups(data, pair[2], group, SERVER_KEY)
    return data.rename(columns={"text": text}) if shape == () else data


def _split_key(site_key: str, split: str) -> str:
    return site_key if split == "train" else f"{site_key}[{split!r}]"


def _read_pair(X: Any, y: Any, label: str, key: str) -> tuple[Any, tuple[int, ...] | None]:
    """Return ``(X, y)`` as items or a DataFrame, and the latter's :attr:`SiteData.unnamed_shape`.

    Args:
        X: The samples.
        y: Their labels, shape (num_samples,).
        label: The name of the label column.
        key: The name of the site in errors.
    """
    if _holds_samples(y, X):
        message = "$key is read as (X, y), but its second item holds samples, rather than labels."
        raise ArgumentTypeError(message, key=key, code="splits_as_pair", hint=_SPLITS_HINT)
    X = from_records(read_dataset(X, key))
    if isinstance(X, Items):
        column = X.sample_column(["text"])
        if column is not None:
            return Items({"x": X.columns[column], "y": y}, key, dataset=X.dataset), None
        X = to_frame(X, {})
    X = _stack_samples(X, key)
    if is_batch(X) and not (isinstance(X, np.ndarray) and X.ndim == 2):
        return read_items((X, y), key), None
    inputs, shape = _read_inputs(X, key)
    return _add_labels(inputs, y, label, key), shape


def _stack_samples(X: Any, key: str) -> Any:
    """Stack a list of NumPy vectors, and convert samples that are nested lists to arrays."""
    is_list = isinstance(X, list | tuple | pd.Series) and len(X) > 0
    if is_list and all(isinstance(x, list) and x and not isinstance(x[0], str) for x in X):
        check_one_shape(X, f"`{key}`")
        with suppress(ValueError):  # A later step names the column that has lists in its cells.
            return array if (array := np.array(list(X))).ndim > 2 else X
    if is_array_list(X) and all(isinstance(x, np.ndarray) and x.ndim == 1 for x in X):
        check_one_shape(X, f"`{key}`")
        return np.stack(list(X))
    return X


def _holds_samples(y: Any, X: Any) -> bool:
    """Return whether a pair is two splits, such as ``(train, test)``, instead of ``(X, y)``."""
    if is_frame(y) and not is_dataset(y):
        names = set(column_names(y) or ())
        return len(names) > 1 and names <= set(column_names(X) or ())
    is_loader = hasattr(y, "batch_sampler")
    is_file = isinstance(y, str | os.PathLike)
    is_labeled = is_pair(y) and not np.isscalar(y[0])
    return is_dataset(y) or is_records(y) or is_loader or is_file or is_labeled


def _find_label(items: Items) -> str:
    """Return the name of the label column, which is needed to match the sites' classes."""
    for name in _LABEL_NAMES:
        if not items.is_named or name in items.columns:
            return name
    raise ArgumentError(
        f"Cannot tell which column is the label. The items of `{items.key}` have $value.",
        key="label",
        value=list(items.columns),
        code="undetected_column",
        hint="Name it with `label=`.",
    )


def _convert_sites(sites: Sequence[SiteData], settings: Mapping[str, Any]) -> list[SiteData]:
    """Convert the items of all sites to DataFrames that share their classes."""
    label = settings["label_column"]
    parts = {_split_key(s.key, split): part for s in sites for split, part in s.splits.items()}
    frames = to_frames(parts, settings)

    def convert(site: SiteData) -> SiteData:
        own = {split: frames[_split_key(site.key, split)] for split in site.splits}
        if not isinstance(site.splits.get("train"), Items):
            return replace(site, data=own or site.data)
        if label not in own["train"]:
            hint = f"Its items must be `(x, y)`, or dicts with the key {label!r}."
            raise ArgumentError("$key has no labels.", key=site.key, hint=hint)
        roles = [name for key, name in settings.items() if key.endswith("_column")]
        shapes = {"text": (), "table": (len(own["train"].columns.difference(roles)),)}
        return replace(site, data=own, unnamed_shape=shapes.get(str(converted_type(own))))

    return list(map(convert, sites))


def _find_unused_columns(parts: Sequence[Items], settings: Mapping[str, Any]) -> list[Notice]:
    """Name the columns of dicts that are left out because a tensor is the sample."""
    roles = [name for key, name in settings.items() if key.endswith("_column")]
    for items in parts:
        column = items.sample_column(wanted_columns(settings))
        unused = [repr(name) for name in items.columns if name not in (column, *roles)]
        if items.is_named and column and unused:
            text = f"Left out {format_truncated(unused)}: the input is the tensor {column!r}."
            return [Notice(text, "unused_columns")]
    return []


def _check_frame(data: Any, key: str) -> Any:
    """Return a DataFrame or Dataset that has rows and distinct column names."""
    if not is_frame(data):
        message = "$key must be a DataFrame, a Dataset, a file or an (X, y) pair, not $value."
        hint = f"{_SITES_HINT} {_SPLITS_HINT}"
        raise ArgumentTypeError(message, key=key, value=type(data).__name__, hint=hint)
    frame = to_pandas(data)
    if not len(frame):
        raise ArgumentError("$key has no rows.", key=key, code="empty_site", hint="Leave it out.")
    names = pd.Index(map(column_name, column_names(frame) or ()))
    if names.has_duplicates:
        message = "$key has several columns named $value."
        raise ArgumentError(message, key=key, value=names[names.duplicated()][0], hint="Keep one.")
    # Later steps compare a DataFrame's columns with those of files. Renaming would copy it.
    headings = frame.columns if is_dataframe(frame) else ()
    padded = {h: column_name(h) for h in headings if isinstance(h, str) and h != column_name(h)}
    return frame.rename(columns=padded) if padded else frame


def _read_inputs(X: Any, key: str) -> tuple[pd.DataFrame, tuple[int, ...] | None]:
    """Return ``X`` as a DataFrame, and its :attr:`SiteData.unnamed_shape`."""
    if is_frame(X):
        return pd.DataFrame(to_pandas(X)), None
    if hasattr(X, "toarray"):
        hint = "Convert it with `.toarray()`, or pass the texts themselves."
        raise ArgumentTypeError("X of $key is sparse, but must be dense.", key=key, hint=hint)
    array = np.asarray(X, None if hasattr(X, "shape") else object)
    if array.ndim == 1:
        refuse_guessed_paths(array, key, "pass DataFrames and name their column with `text=`")
        cells = array[~pd.isna(array)]
        # A spreadsheet turns the odd text into a number, as in a DataFrame's column.
        if 2 * sum(isinstance(cell, str) for cell in cells) >= len(cells):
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
        hint = f"Pass one label per sample, with the samples on the first axis. {SEE_MULTI_LABEL}"
        raise ArgumentError(message, key=key, value=labels.shape, hint=hint)
    if label in inputs:
        message = "X of $key contains the label column $value."
        hint = "Drop it from X. If it is a feature, give y another name with `label`."
        raise ArgumentError(message, key=key, value=label, hint=hint)
    column = y.iloc[:, 0] if isinstance(y, pd.DataFrame) else y
    is_categorical = isinstance(getattr(column, "dtype", None), pd.CategoricalDtype)
    return inputs.assign(**{label: pd.Categorical(column) if is_categorical else labels.ravel()})


def _add_groups(data: Any, groups: Any, column: str, key: str) -> Any:
    """Append the groups to a result of :func:`_read_pair`. They are matched by position too."""
    if isinstance(data, Items):
        return replace(data, columns={**data.columns, GROUPS: groups})
    return data.assign(**{column: read_groups(groups, len(data), key)})


def _check_shapes(sites: Sequence[SiteData]) -> None:
    """Refuse inputs that can be matched neither by name nor by position."""

    def describe(site: SiteData) -> str:
        if site.unnamed_shape is None:
            return f"{site.tensor_type}s" if site.tensor_type else "named columns"
        return f"{site.unnamed_shape[0]} unnamed columns" if site.unnamed_shape else "only texts"

    first, *others = sites
    for site in others:
        if describe(site) != describe(first):
            message = f"$key has {describe(site)}, but `{first.key}` has {describe(first)}."
            hint = "Pass the same form for all sites. Only named columns may differ between them."
            raise ArgumentError(message, key=site.key, code="different_inputs", hint=hint)
