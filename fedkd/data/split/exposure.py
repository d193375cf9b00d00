"""What a split shows about each test sample: where it came from, and whether it is trained on.

These are facts. :mod:`fedkd.app.prepare.fairness` decides from them which samples are scored.
"""

from collections.abc import Collection, Sequence
from itertools import chain

import numpy as np

from fedkd._utils.arrays import BoolArray
from fedkd.data.samples import Samples, concat_datasets
from fedkd.data.split.given import find_copies
from fedkd.data.split.keys import group_copies
from fedkd.data.types.text import TextPairs, Texts

# A test sample was never in a training file; or was held out of one; or was held out of a time
# series on its own, between samples that are trained on; or has a copy that is trained on.
GIVEN, HELD_OUT, NEIGHBOR, COPY = range(4)


def find_seen(test: Samples, train: Sequence[Samples], *, finds_near: bool = True) -> BoolArray:
    """Mark the ``test`` samples that have a copy in ``train``, shape (num_samples,).

    With ``finds_near``, near copies of texts count too, unless groups say whose texts they are.
    """
    train = [part for part in train if len(part)]
    if not (train and len(test)):
        return np.zeros(len(test), bool)
    is_seen = find_copies(test, train[0] if len(train) == 1 else concat_datasets(train))
    if finds_near and isinstance(test.inputs, Texts | TextPairs) and not test.group:
        parts = [test, *train]
        copies = group_copies(parts, list(chain.from_iterable(p.record_keys for p in parts)))
        is_seen |= np.isin(copies[: len(test)], copies[len(test) :])
    return is_seen


def describe_exposure(
    test: Samples, is_held_out: BoolArray, is_seen: BoolArray, ordered_domains: Collection[str]
) -> tuple[int, ...]:
    """Return GIVEN, HELD_OUT, NEIGHBOR or COPY for each test sample.

    Args:
        test: The samples.
        is_held_out: Whether each was in a training file, shape (num_samples,).
        is_seen: The result of :func:`find_seen`.
        ordered_domains: The domains whose time series were split sample by sample.
    """
    is_ordered = np.fromiter((name in ordered_domains for name in test.domain), bool, len(test))
    cases = [is_seen, is_held_out & is_ordered, is_held_out]
    return tuple(np.select(cases, [COPY, NEIGHBOR, HELD_OUT], GIVEN).tolist())
