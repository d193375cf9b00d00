"""Splits for differential privacy, in which no sample affects the side of another.

With quotas, strata or derived keys, adding one record could move others into a client's training
set, and the guarantee would not hold for the user's file. So each person or record is placed by
its own hash, although a test sample's copy may then be trained on.
"""

from collections import Counter
from collections.abc import Sequence

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.data.samples import Samples, hash_texts
from fedkd.data.split.keys import ordered_sites
from fedkd.data.types.table import TableRows


def draw_positions(samples: Samples, seed: int, purpose: str) -> Float64Array:
    """Return a number in [0, 1) per sample that depends on its person or content alone.

    Equal table rows are often different people, so those with the same site and label are numbered.
    Being interchangeable, one more of them changes either side by at most one row.
    """
    keys = list(samples.group or samples.inputs.duplicate_keys())
    if not samples.group and isinstance(samples.inputs, TableRows):
        seen: Counter[tuple[str, int, str]] = Counter()
        for row, record in enumerate(
            zip(keys, samples.label.tolist(), samples.domain, strict=True)
        ):
            keys[row] += f":{record[1]}:{seen[record]}" if seen[record] else ""
            seen[record] += 1
    return (hash_texts(keys, seed, purpose) >> np.uint64(11)) / 2.0**53


def find_time_order(parts: Sequence[Samples]) -> frozenset[str]:
    """Return the domains without groups that are in time order, which blocks would keep apart."""
    ungrouped = (part for part in parts if not part.group)
    return frozenset(part.domain[rows[0]] for part in ungrouped for rows in ordered_sites(part))
