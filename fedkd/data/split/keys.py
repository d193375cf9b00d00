"""Split keys, which say what samples must be on the same side of every split.

A model scores too well on a sample whose copy, near copy or neighbor in time it was trained on.
The test set, all folds and each client's validation samples therefore take whole keys.

A key is no person. It never becomes a group or a unit of privacy, and counts toward no threshold.
Since one sample can change the keys of others, nothing that DP protects may depend on them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice

import numpy as np

from fedkd._utils.arrays import Int64Array
from fedkd.cache.keys import digest
from fedkd.cache.memory import SizedCache
from fedkd.columns.cells import factorize
from fedkd.data.checks.row_order import is_in_time_order
from fedkd.data.samples import Samples, find_coincidences
from fedkd.data.split.blocks import cut_blocks
from fedkd.data.split.near_copies import connect, group_near_copies
from fedkd.data.types.table import TableRows
from fedkd.data.types.text import TextPairs, Texts
from fedkd.errors import Notice

MAX_JOINED_FRACTION = 0.25  # of all samples. Stock phrases could otherwise join every block.
MAX_CACHED_KEYS = 2**20


@dataclass(frozen=True)
class SplitKeys:
    """The keys of one dataset's samples.

    Attributes:
        values: Each sample's key. That of a sample without relatives is its record key.
        num_copies: Number of samples that have a copy or near copy, in any of the datasets.
        num_blocks: Number of blocks that its sites in time order were cut into.
    """

    values: tuple[str, ...]
    num_copies: int = 0
    num_blocks: int = 0


def split_keys(samples: Samples) -> tuple[str, ...]:
    """Return each sample's group, or else its key for validation. Empty if all are unrelated."""
    return samples.group or _cached_keys(samples)


def _shared_keys(samples: Samples) -> tuple[str, ...]:
    (keys,) = derive_keys([samples])
    return keys.values if keys.num_copies or keys.num_blocks else ()


# A site's folds, its final model and its personalization all split the same samples.
_cached_keys = SizedCache(_shared_keys, lambda keys: len(keys) + 100, MAX_CACHED_KEYS, key=digest)


def derive_keys(parts: Sequence[Samples]) -> list[SplitKeys]:
    """Return the keys of several datasets, which are equal for copies in different ones.

    Args:
        parts: Labeled samples in their stored order. Each domain of a dataset is a site, which may
            be in time order. If there are groups, they are the keys.
    """
    if any(part.group for part in parts):
        return [SplitKeys(part.group or part.record_keys) for part in parts]
    records = list(chain.from_iterable(part.record_keys for part in parts))
    copies = group_copies(parts, records)
    blocks = np.arange(len(records))
    ends = np.cumsum([len(part) for part in parts])
    num_blocks = [0] * len(parts)
    for index, part in enumerate(parts):
        for rows in ordered_sites(part):
            own = cut_blocks(part.inputs[rows], part.label[rows])
            firsts = rows[np.unique(own, return_index=True)[1]]
            offset = ends[index] - len(part)
            blocks[offset + rows] = offset + firsts[own]
            num_blocks[index] += len(firsts)
    units = copies
    if any(num_blocks):
        units = join(copies, blocks)
        is_large = np.bincount(units)[units] > MAX_JOINED_FRACTION * len(units)
        units = np.where(is_large, len(units) + blocks, units)
    keys = _least_in_unit(records, units)
    has_copy = np.bincount(copies)[copies] > 1
    spans = (slice(end - len(part), end) for part, end in zip(parts, ends, strict=True))
    return [
        SplitKeys(tuple(keys[span]), int(has_copy[span].sum()), count)
        for span, count in zip(spans, num_blocks, strict=True)
    ]


def group_copies(parts: Sequence[Samples], records: Sequence[str]) -> Int64Array:
    """Number the sets of copies and near copies in all ``parts``, shape (num_samples,).

    Two pairs are near copies only if both of their texts are.

    Args:
        parts: Labeled samples.
        records: Their record keys, concatenated.
    """
    distinct, codes = factorize(records)
    copies = codes.astype(np.int64)
    has_equal = len(distinct) < len(records)
    if isinstance(parts[0].inputs, TableRows) and len(parts) > 1 and has_equal:
        owners = np.repeat(np.arange(len(parts)), [len(part) for part in parts])
        cells = copies + len(copies) * owners * find_coincidences(parts)
        return np.asarray(np.unique(cells, return_inverse=True)[1])
    if not (records and isinstance(parts[0].inputs, Texts | TextPairs)):
        return copies
    samples = list(chain.from_iterable(part.inputs for part in parts))
    sides = zip(*samples, strict=True) if isinstance(parts[0].inputs, TextPairs) else [samples]
    label = np.concatenate([part.label for part in parts])
    names = [(i, d) for i, part in enumerate(parts) for d in part.domain]
    site = factorize(names)[1].astype(np.int64)
    near = np.zeros(len(samples), np.int64)
    for texts in sides:
        near = near * len(samples) + group_near_copies(texts, label, site)
    return join(copies, near)


def site_rows(samples: Samples) -> list[Int64Array]:
    """Return the ascending indices of each domain's samples."""
    codes = factorize(samples.domain)[1]
    return np.split(np.argsort(codes, kind="stable"), np.bincount(codes).cumsum()[:-1])


def ordered_sites(samples: Samples) -> Iterator[Int64Array]:
    """Yield the indices of each site that is a time series, in the order of time."""
    for rows in site_rows(samples):
        orders = _candidate_orders(samples, rows)
        yield from islice((order for order in orders if is_in_time_order(samples, order)), 1)


def _candidate_orders(samples: Samples, rows: Int64Array) -> Iterator[Int64Array]:
    """Yield a site's rows as they are stored, and then those with a date in each column's order."""
    yield rows
    for days in samples.inputs.dates().values() if isinstance(samples.inputs, TableRows) else ():
        # Unless shuffled, the rows of one day would be alike in whatever the file is sorted by.
        dated = np.random.default_rng(0).permutation(rows[np.isfinite(days[rows])])
        yield dated[np.argsort(days[dated], kind="stable")]


def join(first: Int64Array, second: Int64Array) -> Int64Array:
    """Number the sets of samples that are linked by an equal value in either of two arrays."""
    first = np.unique(first, return_inverse=True)[1]
    second = np.unique(second, return_inverse=True)[1]
    return connect(first, len(first) + second, 2 * len(first))[first]


def describe_keys(keys: Sequence[SplitKeys]) -> list[Notice]:
    """Say what the splits keep together, if anything."""
    num_copies = sum(part.num_copies for part in keys)
    num_blocks = sum(part.num_blocks for part in keys)
    phrases = []
    if num_copies:
        phrases.append(f"{num_copies:,} samples with their copies or near copies")
    if num_blocks:
        phrases.append(f"samples in time order, in {num_blocks:,} contiguous blocks")
    text = f"So that the scores hold on new data, the splits keep together {' and '.join(phrases)}."
    details = {"num_copies": num_copies, "num_blocks": num_blocks}
    return [Notice(text, code="kept_together", shareable=True, **details)] if phrases else []


def _least_in_unit(records: list[str], units: Int64Array) -> list[str]:
    """Give the samples of a unit the least of their record keys, which no order can change."""
    shared = np.flatnonzero(np.bincount(units)[units] > 1)
    members = list(zip(shared.tolist(), units[shared].tolist(), strict=True))
    least: dict[int, str] = {}
    for row, unit in members:
        least[unit] = min(least.get(unit, records[row]), records[row])
    keys = list(records)
    for row, unit in members:
        keys[row] = least[unit]
    return keys
