"""The ``sites`` argument of ``fedkd.fit``: its forms, the sites' names, and whether they match."""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from pandas.api.typing import DataFrameGroupBy

from fedkd.columns.names import column_name
from fedkd.data.objects.conversion import check_is_split, is_frame, is_labeled, wanted_columns
from fedkd.data.objects.pandas_metadata import split_groups
from fedkd.data.objects.sites import (
    SERVER_KEY,
    SPLITS,
    SiteData,
    by_split,
    existing_path,
    find_group_column,
    read_site,
    to_tables,
)
from fedkd.data.readers.sources import find_client_files, split_key
from fedkd.data.samples import format_truncated
from fedkd.data.types.dataset_items import Items, is_dataset
from fedkd.errors import ArgumentError, ArgumentTypeError, Notice

_LABEL_NAMES = ("label", "labels", "target", "y")
_SITES_HINT = (
    "Pass a list or dict with one entry per site, such as `[df1, df2]` or `[(X1, y1), (X2, y2)]`. "
    "To split one DataFrame by a column, pass `df.groupby('hospital')`."
)


@dataclass(frozen=True)
class SiteList:
    """The data of one call of ``fit``.

    Attributes:
        clients: The sites.
        server: The server's data, if they are in memory or in local files.
        label: The name of the label column, or None if it remains to be inferred.
        group: The column with the groups, if the sites are ``(X, y, groups)``.
        notices: Warnings about what was left out.
    """

    clients: list[SiteData]
    server: SiteData | None
    label: str | None
    group: str | None
    notices: list[Notice]


def read_sites(
    sites: Any,
    settings: Mapping[str, Any],
    *,
    needs_labels: bool = True,
    server: Any = None,
) -> SiteList:
    """Check and name the sites.

    Args:
        sites: The argument of ``fit``.
        settings: The keys of the ``[data]`` table that were given.
        needs_labels: If false, a site can be a plain sequence of texts.
        server: The value of ``server.source``, which can have any form that a site can.

    Raises:
        ValueError: If there is no site, one is empty, or their shapes differ.
        TypeError: If a site has an unsupported type.
    """
    notices: list[Notice] = []
    if isinstance(sites, DataFrameGroupBy):
        sites, notices = split_groups(sites)
    entries = _list_entries(sites)
    if not needs_labels:
        entries = {i: _texts_as_frame(data, f"sites[{i!r}]") for i, data in entries.items()}
    names = list(map(str, sites)) if isinstance(sites, Mapping) else _default_names(entries)
    given = [
        read_labeled_site(data, name, f"sites[{index!r}]")
        for name, (index, data) in zip(names, entries.items(), strict=True)
    ]
    group = find_group_column(given, settings.get("group_column"))
    # Only the run can look up the name of a dataset, and it also reports a missing file.
    is_name = isinstance(server, str) and not Path(server).expanduser().exists()
    if server is not None and not is_name:
        given.append(read_labeled_site(server, "server", SERVER_KEY))
    items = [part for site in given for part in site.splits.values() if isinstance(part, Items)]
    label = settings.get("label_column")
    if items and label is None:
        label = _find_label(items[0], is_required=needs_labels)
    settings = {**settings, "label_column": label or "label"}
    settings |= {"group_column": group} if group else {}
    converted = to_tables(given, settings)
    for before, site in zip(given, converted, strict=True):
        if (
            isinstance(before.splits.get("train"), Items)
            and needs_labels
            and label not in site.frames["train"]
        ):
            hint = f"Its items must be `(x, y)`, or dicts with the key {label!r}."
            raise ArgumentError("$key has no labels.", key=site.key, hint=hint)
    clients = converted[: len(entries)]
    own = converted[-1] if len(converted) > len(clients) else None
    # Where one side names its columns, the other's are matched with them as "text", or x0, x1, ...
    is_positional = own and None not in (own.unnamed_shape, clients[0].unnamed_shape)
    check_shapes(converted if is_positional else clients)
    return SiteList(clients, own, label, group, notices + _find_unused_columns(items, settings))


def read_labeled_site(data: Any, name: str, key: str) -> SiteData:
    """Like ``read_site``, but refuse bare samples, which are more likely a mistake than a site."""
    for split, part in by_split(data).items():
        if not isinstance(part, str | os.PathLike):
            check_is_split(part, split_key(key, split))
    return read_site(data, name, key)


def _list_entries(sites: Any) -> dict[Any, Any]:
    """Return each site's data by its key or position."""
    if isinstance(sites, str | os.PathLike):
        sites = find_client_files(existing_path(sites, "sites")) or [sites]
    is_one_site = is_frame(sites) or is_dataset(sites) or isinstance(sites, np.ndarray)
    if is_one_site or not isinstance(sites, Iterable):
        message = "$key must hold several sites, but it is a single $value."
        raise ArgumentTypeError(message, key="sites", value=type(sites).__name__, hint=_SITES_HINT)
    entries = dict(sites) if isinstance(sites, Mapping) else dict(enumerate(sites))
    if not entries:
        raise ArgumentError("$key holds no site.", key="sites", value=0, hint=_SITES_HINT)
    if entries.keys() <= SPLITS:
        message = "$key holds the splits $value of one dataset, rather than sites."
        raise ArgumentError(message, key="sites", value=list(entries), hint=_SITES_HINT)
    return entries


def _default_names(entries: Mapping[int, Any]) -> list[str]:
    """Name files after themselves or their directories, and anything else by its position."""
    paths = [Path(data) for data in entries.values() if isinstance(data, str | os.PathLike)]
    for names in ([path.stem for path in paths], [path.parent.name for path in paths]):
        if len(set(names) - {"", ".."}) == len(entries):
            return names
    return [f"site-{index}" for index in entries]


def _texts_as_frame(data: Any, key: str) -> Any:
    """Give a plain sequence of texts a column. Other data is returned unchanged."""
    if not isinstance(data, list | tuple | pd.Series | np.ndarray):
        return data
    if any(isinstance(item, str) for item in data):
        return pd.DataFrame({"text": list(data)})
    if all(pd.isna(item) is True for item in data):
        raise ArgumentError("$key has no texts.", key=key, code="empty_site", hint="Leave it out.")
    has_lists = all(isinstance(item, list | np.ndarray) for item in data)
    if has_lists and not (is_labeled(data) and len(data[0]) == len(data[1])):
        message = "$key must have one string per document, rather than a list of tokens."
        hint = "Pass the raw texts, or `[' '.join(tokens) for tokens in documents]`."
        raise ArgumentTypeError(message, key=key, code="tokenized_texts", hint=hint)
    return data


def _find_label(items: Items, *, is_required: bool) -> str | None:
    """Return the name of the label column, which is needed to match the sites' classes."""
    if not items.is_named:
        name = getattr(items.columns.get("y"), "name", None)
        return column_name(name) if name and isinstance(name, str) else "label"
    if not is_required:
        return None
    if name := next((name for name in _LABEL_NAMES if name in items.columns), None):
        return name
    raise ArgumentError(
        f"Cannot tell which column is the label. The items of `{items.key}` have $value.",
        key="label",
        value=list(items.columns),
        code="undetected_column",
        hint="Name it with `label=`.",
    )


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


def check_shapes(sites: Sequence[SiteData]) -> None:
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


def count_unused_splits(sites: Sequence[SiteData], read: Collection[str]) -> Iterator[Notice]:
    """Count the rows of the splits in memory other than "train" and those ``read``."""
    for site in sites:
        for split in sorted(site.splits.keys() - {"train", *read}):
            count = len(site.splits[split])
            text = f"Left out the {count} rows of `{site.key}[{split!r}]`. Add them to 'train'."
            yield Notice(text, code="unused_rows", count=count)
