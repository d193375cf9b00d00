"""Schema information from the metadata of the pandas objects passed to ``fedkd.fit``."""

from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import pandas as pd

from fedkd.columns.cells import chain_cells
from fedkd.data.readers.cleaning import all_numeric, to_label
from fedkd.data.schema.readings import mostly_repeat
from fedkd.errors import Notice


def split_groups(groups: Any) -> tuple[dict[str, pd.DataFrame], list[Notice]]:
    """Return the rows of a ``groupby`` by site name, and count those that are in no group."""
    sites: dict[str, pd.DataFrame] = {}
    for key, rows in groups:
        name = "-".join(map(str, key if isinstance(key, tuple) else [key])) or "_"
        while name in sites:
            name += "_"
        if len(rows):  # Unused categories are groups too.
            sites[name] = rows
    count = len(groups.obj) - sum(map(len, sites.values()))
    keys = ", ".join(repr(name) for name in groups.size().index.names if name is not None)
    text = (
        f"Left out {count} of {len(groups.obj)} rows with a missing value in {keys or 'the key'}. "
        "To make them a site, pass `dropna=False` to `groupby`."
    )
    return sites, [Notice(text, code="rows_without_site", count=count)] if count else []


def find_string_codes(frames: Sequence[pd.DataFrame]) -> dict[Any, str]:
    """Return an example from each column whose numbers are deliberately stored as strings.

    They must repeat, as categories do. Strings declare nothing if no column has another type, as
    after ``read_csv(dtype=str)``, or if a cell such as "?" kept pandas from parsing them.
    """
    if all(frame.select_dtypes(["number", "bool"]).empty for frame in frames):
        return {}
    examples = {}
    for name in dict.fromkeys(name for frame in frames for name in frame):
        holders = [frame for frame in frames if name in frame]
        if all(pd.api.types.infer_dtype(frame[name]) == "string" for frame in holders):
            cells = chain_cells(frame[name].dropna() for frame in holders).coded
            if all_numeric(cells.values) and mostly_repeat(cells):
                examples[name] = min(cells.values)
    return examples


def label_dtypes(frames: Sequence[pd.DataFrame], label: str) -> list[pd.CategoricalDtype]:
    """Return the type of the label column in each frame that declares it categorical."""
    dtypes = (dtype for f in frames for name, dtype in f.dtypes.items() if str(name) == label)
    return [dtype for dtype in dtypes if isinstance(dtype, pd.CategoricalDtype)]


def declared_order(
    dtypes: Sequence[pd.CategoricalDtype], class_names: Sequence[str]
) -> tuple[dict[str, Decimal], list[Notice]]:
    """Return each class's position in ordered categoricals, or a notice if these disagree."""
    orders = [list(map(to_label, dtype.categories)) for dtype in dtypes if dtype.ordered]
    if not orders or len(class_names) < 3:  # Two classes are equally far apart in any order.
        return {}, []
    longest = max(orders, key=len)
    agree = all(order == [name for name in longest if name in order] for order in orders)
    if agree and set(class_names) <= set(longest):
        return {name: Decimal(longest.index(name)) for name in class_names}, []
    text = (
        "The sites declare different orders of the classes, so none of them is used. Give the "
        "label the same `CategoricalDtype` at all sites."
    )
    return {}, [Notice(text, code="different_orders")]
