"""Grouping of samples into duplicate records and into people.

Equal texts or images are copies. Equal table rows need not be: with five yes/no columns, most
patients share their row with others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from fedkd._utils.arrays import BoolArray, Int64Array
from fedkd._utils.columns import factorize
from fedkd.data.types.base import Inputs
from fedkd.data.types.storage import fingerprint
from fedkd.data.types.table import TableRows

# Far below 1, because correlated columns make coincidences likelier than the estimate.
MIN_EXPECTED_MATCHES = 1e-3


def record_keys(inputs: Inputs, order: Int64Array | None = None) -> tuple[str, ...]:
    """Return a key per sample that is equal only for copies of one record.

    Table rows that can coincide by chance get keys of their own. These recur only in a table with
    exactly the same rows, so a file that is used twice is still recognized.

    Args:
        inputs: The samples of one file or split.
        order: A permutation, shape (num_samples,), in which equal rows are numbered.

    Example:
        >>> answers = TableRows.from_python([[0, 1], [0, 1], [1, 1]], "answers")
        >>> len(set(record_keys(answers)))
        3
    """
    keys = list(inputs.duplicate_keys())
    if not isinstance(inputs, TableRows) or not (is_common := _can_coincide(inputs)).any():
        return tuple(keys)
    table_id = fingerprint(sorted(keys))[:16]
    seen: Counter[str] = Counter()
    rows = np.arange(len(keys)) if order is None else order
    for row in rows[is_common[rows]].tolist():
        seen[keys[row]] += 1
        keys[row] = f"{keys[row]}:{table_id}:{seen[keys[row]]}"
    return tuple(keys)


def _can_coincide(rows: TableRows) -> BoolArray:
    """Mark the rows that another person could share, if the columns were independent."""
    expected_matches = np.full(len(rows), float(len(rows)))
    for column in rows.numbers.T:
        _, codes, counts = np.unique(column, return_inverse=True, return_counts=True)
        expected_matches *= (counts[codes] - 1) / len(rows)
        if expected_matches.max(initial=0) < MIN_EXPECTED_MATCHES:  # Each column only lowers it.
            break
    for cells in rows.strings:
        expected_matches *= (cells.coded.counts().take(cells.coded.codes) - 1) / len(rows)
    return expected_matches >= MIN_EXPECTED_MATCHES


def encode_groups(groups: Sequence[str]) -> Int64Array:
    """Number the distinct groups in order of first occurrence, shape (num_samples,).

    Example:
        >>> encode_groups(["P7", "P2", "P7"]).tolist()
        [0, 1, 0]
    """
    return factorize(groups)[1].astype(np.int64)
