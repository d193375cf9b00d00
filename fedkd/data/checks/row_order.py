"""Detect samples in time order, whose random split would put neighbors on both of its sides.

A model can then score well by recognizing the recording. Labels that come in runs hint at that, but
a file that is merely sorted by class has them too. Two things tell a recording from such a file:
its classes return again and again, or neighbors are more alike than others of their class.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np

from fedkd._utils.arrays import AnyArray, Int64Array
from fedkd.columns.cells import factorize
from fedkd.data.samples import Samples, format_truncated
from fedkd.data.types.array import Arrays
from fedkd.data.types.base import Inputs
from fedkd.errors import Notice

MIN_EXPECTED_CHANGES = 20  # of the label, in a random order. With fewer, runs can be chance.
MAX_CHANGE_RATIO = 0.4  # of the label's changes to those in a random order
MAX_SORTED_FILES = 2  # A file may be made of sorted ones, such as a training and a test set.
MIN_PAIRS = 30
MAX_PAIRS = 100
MIN_LEVELS = 10  # Sorted categories repeat in neighbors too, so only measurements count.
# Of the distance between neighbors to that within their class. A lag-one autocorrelation of 0.5
# gives √(1 - 0.5). Without runs of labels to confirm it, the autocorrelation must be 0.75.
MAX_DISTANCE_RATIO = 0.7
MAX_UNCONFIRMED_RATIO = 0.5


def check_row_order(sources: Mapping[str, Samples]) -> list[Notice]:
    """Warn once about the sources whose order suggests that a random split leaks.

    Args:
        sources: The samples that would be split without groups, in their stored order, by name.
    """
    names = [name for name, samples in sources.items() if is_in_time_order(samples)]
    if not names:
        return []
    message = (
        f"Consecutive samples of {format_truncated(names)} are far more alike than others, as in "
        "a recording. A random split then tests on neighbors of the training samples, and the "
        "scores are too high. Name the person or recording in `data.group_column`, pass arrays as "
        "`(X, y, groups)`, or provide later samples as the test set. See docs/signals.md."
    )
    return [Notice(message, code="ordered_samples", sources=names)]


def is_in_time_order(samples: Samples) -> bool:
    """Return whether the labels come in runs or neighbors are alike, beyond what sorting does."""
    label = samples.label
    sizes = np.bincount(label)
    expected = len(label) - np.square(sizes).sum() / max(len(label), 1)
    changes = np.count_nonzero(np.diff(label))
    if expected < MIN_EXPECTED_CHANGES:
        return False
    # Each site in a file may be sorted on its own.
    domain = factorize(samples.domain)[1].astype(np.int64) if samples.domain else 0
    strata = label + len(sizes) * domain
    if changes > MAX_CHANGE_RATIO * expected:
        is_numeric = samples.inputs.name in ("table", "array")  # Images are slow to decode.
        return is_numeric and _distance_ratio(samples.inputs, strata) < MAX_UNCONFIRMED_RATIO
    _, first_rows, codes = np.unique(strata, return_index=True, return_inverse=True)
    num_restarts = np.count_nonzero(np.diff(first_rows[codes]) < 0)
    if num_restarts >= MAX_SORTED_FILES:
        return True
    return _distance_ratio(samples.inputs, strata) < MAX_DISTANCE_RATIO


def _distance_ratio(inputs: Inputs, strata: Int64Array) -> float:
    """Return how far apart neighbors are in the median feature, relative to random pairs.

    Args:
        inputs: The samples in their stored order.
        strata: The class and site of each, shape (num_samples,). No pair spans two of them.

    Returns:
        About 1 for a random order, and exactly 1 if too few pairs or measurements exist.
    """
    rng = np.random.default_rng(0)
    rows = rng.permutation(np.flatnonzero(np.diff(strata) == 0))[:MAX_PAIRS]
    if len(rows) < MIN_PAIRS or inputs[:1].as_text():
        return 1.0
    others = [rng.choice(np.flatnonzero(strata == strata[row])) for row in rows]
    vectors = _describe(inputs[np.concatenate([rows, rows + 1, others])])
    measured = [cells for cells in vectors.T if len(np.unique(cells)) >= MIN_LEVELS]
    if len(measured) < 2:  # One column may be what the file is sorted by.
        return 1.0
    ranks = np.array([np.unique(cells, return_inverse=True)[1] for cells in measured])
    own, following, other = np.split(ranks, 3, axis=1)
    ratios = np.abs(own - following).sum(axis=1) / np.abs(own - other).sum(axis=1).clip(1)
    return float(np.quantile(ratios, 0.5, method="higher"))


def _describe(inputs: Inputs) -> AnyArray:
    """Return features that neighbors would share, shape (num_samples, dim)."""
    if not isinstance(inputs, Arrays) or inputs.values.ndim < 3:
        return inputs.as_vectors()
    # Successive windows differ in phase, but not in each channel's level and amplitude.
    time = 1 + int(np.argmax(inputs.values.shape[1:]))
    moments = inputs.values.mean(axis=time), inputs.values.std(axis=time)
    return np.stack(moments, axis=1).reshape(len(inputs), -1)
