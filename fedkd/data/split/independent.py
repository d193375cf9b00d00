"""Splits for differential privacy, in which no sample affects the side of another.

With quotas, strata or derived keys, adding one record could move others into a client's training
set, and the guarantee would not hold for the user's file. So each person or record is placed by
its own hash. Test samples whose copy is then trained on are left out of the scores.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import chain

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd.data.samples import Samples, hash_texts
from fedkd.data.split.keys import group_copies, ordered_sites
from fedkd.data.types.table import TableRows
from fedkd.errors import Notice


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


def drop_leaked(train: Sequence[Samples], test: Sequence[Samples]) -> list[Samples]:
    """Return the ``test`` sets without the copies and near copies of any training sample."""
    parts = [*train, *test]
    if any(part.group for part in parts):
        return list(test)
    copies = group_copies(parts, list(chain.from_iterable(part.record_keys for part in parts)))
    num_train = sum(map(len, train))
    return select_new(test, ~np.isin(copies[num_train:], copies[:num_train]))


def select_new(test: Sequence[Samples], is_new: BoolArray) -> list[Samples]:
    """Keep the samples of the ``test`` sets that one mask over all of them marks.

    If that would leave nothing to score, they stay whole, and the overlap gets its own warning.
    """
    if is_new.all() or not is_new.any():
        return list(test)
    masks = np.split(is_new, np.cumsum([len(part) for part in test[:-1]], dtype=int))
    return [part.select(np.flatnonzero(mask)) for part, mask in zip(test, masks, strict=True)]


def describe_unscored(count: int, num_scored: int) -> list[Notice]:
    """Say that :func:`select_new` has dropped ``count`` test samples, and kept ``num_scored``."""
    text = f"The scores omit {count:,} test samples whose copy or near copy is trained on."
    if count > num_scored:
        text += f" They rest on the other {num_scored:,}. Name each text's origin in "
        text += "`data.group_column`, so that all are scored."
        return [Notice(text, code="duplicate_samples", shareable=True, count=count)]
    return [Notice(text, code="unscored_copies", shareable=True, count=count)] if count else []


def find_time_order(parts: Sequence[Samples]) -> list[Notice]:
    """Warn if samples without groups are in time order, since blocks would depend on each other."""
    count = sum(len(list(ordered_sites(part))) for part in parts if not part.group)
    message = (
        f"The samples of {count} site(s) are in time order, but under DP they are split one by "
        "one, so the scores are too high. Name the person or recording in `data.group_column`, or "
        "provide later samples as the test set."
    )
    return [Notice(message, code="ordered_samples", shareable=True, count=count)] if count else []
