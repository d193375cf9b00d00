"""Columns that only hold an annotator's or a model's opinion of the label.

New rows lack such a column, so a student that reads it scores far better in tests than in use.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from fedkd._utils.arrays import AnyArray
from fedkd.columns.cells import chain_cells
from fedkd.columns.names import matches
from fedkd.columns.typical_names import NAMES, TABLE_NAMES
from fedkd.data.readers.cleaning import to_class_name, to_target
from fedkd.data.roles.data_profile import MAX_CLASSES, Tables
from fedkd.data.schema.cells import is_missing
from fedkd.data.unlabeled import is_unknown_outcome

MIN_ASSOCIATION = 0.3  # Cramér's V. For two classes, that is about 65% agreement.
_MIN_CLASS_FRACTION = 0.8  # of an opinion's cells. The others may be "unsure", or misspelled.
_ANSWERS = frozenset({"yes", "no", "y", "n", "true", "false", "t", "f"})
_NUM_QUANTILES = 4


def find_opinions(names: Sequence[str], tables: Tables, label: str) -> list[str]:
    """Return the opinions among a table's inputs, unless the task is only to combine them."""
    opinions = [name for name in names if is_opinion(name, tables, label)]
    return opinions if len(opinions) < len(names) else []


def is_opinion(name: str, tables: Tables, label: str) -> bool:
    """Return whether a column is named like an opinion, holds one, and agrees with the label.

    An opinion has the label's classes, codes for them, or their predicted probability. Agreement
    tells it from a namesake, such as a reviewer's number or a dose of prednisone.

    Example:
        >>> table = {"ill": ["no", "yes"] * 4, "y_pred": [0, 1] * 4, "rater": [0, 0, 1, 1] * 2}
        >>> [is_opinion(name, {"a.csv": table}, "ill") for name in ("y_pred", "rater")]
        [True, False]
    """
    is_named = matches(name, NAMES["suggestion"], TABLE_NAMES["opinion"])
    if not is_named or matches(name, TABLE_NAMES["earlier"]):
        return False
    holders = [table for table in tables.values() if name in table and label in table]
    opinions, labels = (_names([table[key] for table in holders]) for key in (name, label))
    has_both = (opinions != "") & (labels != "")
    opinions = opinions[has_both]
    labels = labels[has_both]
    classes = set(labels)
    if not 2 <= len(classes) <= MAX_CLASSES:
        return False
    values = set(opinions)
    are_codes = all(value in _ANSWERS or value.isdecimal() for value in values)
    has_classes = np.mean([opinion in classes for opinion in opinions]) >= _MIN_CLASS_FRACTION
    if has_classes or (are_codes and len(values) <= len(classes)):
        return _cramers_v(opinions, labels) >= MIN_ASSOCIATION
    numbers = to_target(opinions.tolist())
    if not (matches(name, TABLE_NAMES["probability"]) and (abs(numbers - 0.5) <= 0.5).all()):
        return False
    edges = np.quantile(numbers, np.arange(1, _NUM_QUANTILES) / _NUM_QUANTILES)
    return _cramers_v(np.searchsorted(edges, numbers), labels) >= MIN_ASSOCIATION


def _names(parts: Sequence[Any]) -> AnyArray:
    """Return each cell as a lowercase class name, or "" if it is missing, shape (num_rows,)."""

    def name(cell: object) -> str:
        text = to_class_name(str(cell).strip()).lower()
        return "" if is_missing(cell) or is_unknown_outcome(text) else text

    return chain_cells(parts).coded.apply(name)


def _cramers_v(first: AnyArray, second: AnyArray) -> float:
    """Return the association of two categorical columns, from 0 to 1 (Cramér, 1946)."""
    (_, rows, row_sums), (_, columns, column_sums) = (
        np.unique(cells, return_inverse=True, return_counts=True) for cells in (first, second)
    )
    pairs, counts = np.unique(rows * len(column_sums) + columns, return_counts=True)
    row, column = np.divmod(pairs, len(column_sums))
    contingency = np.sum(counts**2 / (row_sums[row] * column_sums[column])) - 1
    return math.sqrt(max(contingency, 0) / max(min(len(row_sums), len(column_sums)) - 1, 1))
