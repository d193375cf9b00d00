"""Detect samples in time order, whose random split would put neighbors on both of its sides.

A model can then score well by recognizing the recording. Sorting a file also makes neighbors alike,
but only through what it is sorted by. So this looks for dependence that remains once the class, any
sorted columns and a smooth trend are accounted for.
"""

from collections.abc import Iterator

import numpy as np
import scipy

from fedkd._utils.arrays import AnyArray, BoolArray, Float64Array, Int64Array
from fedkd.data.samples import Samples
from fedkd.data.types.array import Arrays
from fedkd.data.types.base import Inputs
from fedkd.data.types.table import TableRows

MIN_PAIRS = 30  # of neighbors. Their correlation then has a standard error below 0.2.
MIN_EXPECTED_CHANGES = 20  # of the label, in a random order. With fewer, runs can be chance.
MAX_RUN_CHANGES = 0.4  # Labels in long runs change at most this often, relative to a random order.
MAX_STICKY_CHANGES = 0.8  # the same for labels that merely tend to persist
SIGNIFICANCE = 0.01
STRONG_CORRELATION = 0.5
WEAK_CORRELATION = 0.25
MIN_LEVELS = 10  # of a measurement, as opposed to a category
MIN_UNEXPLAINED = 0.03  # A column with less variance beside its trend is a copy of the sorted one.
MAX_COLUMNS = 128
# Only so many stretches of consecutive samples are examined, which bounds the time.
STRETCH = 100
MAX_STRETCHES = 50
MAX_DECODED_STRETCHES = 4  # of images, which are slow to decode


def is_in_time_order(samples: Samples, rows: Int64Array | None = None) -> bool:
    """Return whether neighbors are alike, beyond what sorting does.

    Args:
        samples: Labeled samples in their stored order.
        rows: The indices of one site's samples, in the order to test. By default, all as stored.
    """
    rows = np.arange(len(samples)) if rows is None else rows
    inputs = samples.inputs
    # Texts could only show it in runs of labels, which a file that is grouped by topic has too.
    if len(rows) <= MIN_PAIRS or inputs[:1].as_text():
        return False
    is_numeric = inputs.name in ("table", "array")
    rows = rows[_stretches(len(rows), MAX_STRETCHES if is_numeric else MAX_DECODED_STRETCHES)]
    label = samples.label[rows] - samples.label.min()  # Unlabeled samples have -1.
    strata = np.zeros(len(rows), np.int64)
    if not is_numeric and _change_ratio(label, strata, np.diff(strata) == 0) > MAX_RUN_CHANGES:
        return False
    ranks = rank_features(inputs[rows])
    for finer in _sort_levels(ranks, label):
        # Neighbors that share a sorted value prove nothing yet. The next level compares them.
        is_pair = (np.diff(strata) == 0) & (np.diff(finer) != 0)
        if is_pair.sum() >= MIN_PAIRS and _are_dependent(ranks, label, strata, is_pair):
            return True
        strata = finer
    return False


def rank_features(inputs: Inputs) -> Int64Array:
    """Return the ranks of features that neighbors would share, shape (num_samples, dim)."""
    vectors: AnyArray
    if isinstance(inputs, Arrays) and inputs.values.ndim >= 3:
        # Successive windows differ in phase, but not in each channel's level and amplitude.
        time = 1 + int(np.argmax(inputs.values.shape[1:]))
        summaries = np.mean, np.std, np.min, np.max, np.median
        moments = [summary(inputs.values, axis=time) for summary in summaries]
        vectors = np.stack(moments, axis=1).reshape(len(inputs), -1)
    else:
        vectors = inputs.as_vectors()
    columns = vectors.T[:: vectors.shape[1] // MAX_COLUMNS + 1]
    if isinstance(inputs, TableRows):  # Its vectors are ranks already.
        return np.asarray(columns.T, np.int64)
    ranks = [np.unique(cells, return_inverse=True)[1] for cells in columns]
    return np.array(ranks, np.int64).reshape(len(ranks), len(inputs)).T


def residuals(ranks: Int64Array, label: Int64Array, strata: Int64Array) -> Float64Array:
    """Remove from each feature what sorting can explain, and scale the rest to unit variance.

    Args:
        ranks: The result of :func:`rank_features`, shape (num_samples, dim).
        label: Class indices, shape (num_samples,). Each class of a stratum loses its mean.
        strata: Ascending indices of the stretches that may be sorted on their own, of that shape.
            They lose a common trend, which is cubic if any feature is sorted, and else linear.

    Returns:
        Shape (num_samples, dim), with zeros in the features that sorting explains in full.
    """
    sizes = np.bincount(strata)
    position = (np.arange(len(strata)) - (sizes.cumsum() - sizes)[strata]) / sizes[strata]
    degree = 3 if any(is_sorted(values, strata) for values in ranks.T) else 1
    values = np.column_stack([position[:, None] ** np.arange(1, degree + 1), ranks])
    cells = np.unique(strata * (label.max() + 1) + label, return_inverse=True)[1]
    for column in values.T:
        column[:] -= (np.bincount(cells, column) / np.bincount(cells))[cells]
    trends, centered = values[:, :degree], values[:, degree:]
    rest = centered - trends @ np.linalg.lstsq(trends, centered, rcond=None)[0]
    variance = rest.var(axis=0)
    is_left = variance > MIN_UNEXPLAINED * centered.var(axis=0)
    return np.asarray(rest * is_left / np.sqrt(np.where(is_left, variance, 1)))


def is_sorted(values: Int64Array, strata: Int64Array, max_restarts: int = 1) -> bool:
    """Return whether a column ascends, descends or lists each category once, in every stratum.

    Args:
        values: The column's ranks, shape (num_samples,).
        strata: Ascending indices of the stretches that may be sorted on their own, of that shape.
        max_restarts: How often it may start over, as where two sorted files were joined.
    """
    steps = (values[1:] - values[:-1])[strata[1:] == strata[:-1]]
    num_changes = np.count_nonzero(steps)
    # No order returns to a value before a restart or the next stratum. Most columns fail this test.
    num_strata = len(values) - len(steps)
    if not num_changes or num_changes > (num_strata + max_restarts) * (np.ptp(values) + 1):
        return False
    num_descents = np.count_nonzero(steps < 0)
    if min(num_descents, num_changes - num_descents) <= max_restarts:
        return True
    if num_changes >= len(steps) / 2:  # Any order would do for values that are all distinct.
        return False
    cells = strata * (values.max() + 1) + values
    runs = cells[np.append(True, cells[1:] != cells[:-1])]
    _, first_runs, codes = np.unique(runs, return_index=True, return_inverse=True)
    return bool(np.count_nonzero(np.diff(first_runs[codes]) < 0) <= max_restarts)


def _stretches(num_samples: int, count: int) -> Int64Array:
    """Return the indices of ``count`` evenly spread stretches, or all if they are no more."""
    if num_samples <= count * STRETCH:
        return np.arange(num_samples)
    starts = np.linspace(0, num_samples - STRETCH, count).astype(np.int64)
    return (starts[:, None] + np.arange(STRETCH)).ravel()


def _sort_levels(ranks: Int64Array, label: Int64Array) -> Iterator[Int64Array]:
    """Number the stretches that tie in the first sort key, then the second, down to single rows."""
    num_samples = len(label)
    strata = np.zeros(num_samples, np.int64)
    # If a class returns even once, features can show whether that is another recording.
    columns = [(label, 0 if ranks.shape[1] else 1), *((values, 1) for values in ranks.T)]
    columns.sort(key=lambda column: np.count_nonzero(np.diff(column[0])))  # the coarsest first
    while num_samples - strata[-1] > MIN_PAIRS:
        keys = (values for values, restarts in columns if is_sorted(values, strata, restarts))
        key = next(keys, None)
        if key is None:
            break
        is_start = (np.diff(key) != 0) | (np.diff(strata) != 0)
        strata = np.append(0, is_start.cumsum())
        yield strata
    yield np.arange(num_samples)


def _are_dependent(
    ranks: Int64Array, label: Int64Array, strata: Int64Array, is_pair: BoolArray
) -> bool:
    """Judge the neighbors that ``is_pair`` marks, shape (num_samples - 1,), by three criteria.

    The more the labels persist, the fewer features must confirm it.
    """
    changes = _change_ratio(label, strata, is_pair)
    has_runs = changes < MAX_RUN_CHANGES and _lacks_flicker(label, strata)
    if not ranks.shape[1]:
        return has_runs
    rows = np.flatnonzero(is_pair & (np.diff(label) == 0))
    if len(rows) < MIN_PAIRS:
        return False
    paired = np.union1d(rows, rows + 1)  # They may be a small corner of the file.
    rest = np.zeros(ranks.shape)
    rest[paired] = residuals(ranks[paired], label[paired], strata[paired])
    # The lower limit of a confidence interval, which keeps wide tables from matching by chance.
    margin = scipy.special.ndtri(1 - SIGNIFICANCE / ranks.shape[1]) / np.sqrt(len(rows))
    squares = (rest[rows] ** 2 + rest[rows + 1] ** 2).sum(axis=0)
    correlations = 2 * (rest[rows] * rest[rows + 1]).sum(axis=0) / squares.clip(1e-9)
    if has_runs and correlations.max() > max(WEAK_CORRELATION, margin):
        return True
    measured = correlations[rest.any(axis=0) & (ranks.max(axis=0) + 1 >= MIN_LEVELS)]
    is_rarely_changing = np.count_nonzero(np.diff(label)) < MIN_EXPECTED_CHANGES
    # Centering a class with few recordings removes much of their differences.
    threshold = WEAK_CORRELATION if is_rarely_changing else STRONG_CORRELATION
    num_alike = np.count_nonzero(measured > max(threshold, margin))
    needed = len(measured) / (4 if changes < MAX_STICKY_CHANGES else 2)
    return bool(num_alike >= max(2, needed))


def _change_ratio(label: Int64Array, strata: Int64Array, is_pair: BoolArray) -> float:
    """Return how often the label changes between the pairs, relative to shuffled strata."""
    width = label.max() + 1
    cells, counts = np.unique(strata * width + label, return_counts=True)
    sizes = np.bincount(strata)
    differing = (sizes**2 - np.bincount(cells // width, counts**2)) / (sizes * (sizes - 1)).clip(1)
    expected = differing[strata[1:][is_pair]].sum()
    if expected < MIN_EXPECTED_CHANGES:
        return 1.0
    return float(np.count_nonzero(np.diff(label)[is_pair]) / expected)


def _lacks_flicker(label: Int64Array, strata: Int64Array) -> bool:
    """Return whether too few runs have one sample for the labels to be independent.

    If sorting only shifts the labels' probabilities, at least half of all runs have one sample.
    """
    ends = np.flatnonzero((np.diff(label) != 0) & (np.diff(strata) == 0))
    lengths = np.diff(ends)[np.diff(strata[ends]) == 0]
    num_single = np.count_nonzero(lengths == 1)
    return bool(scipy.special.bdtr(num_single, len(lengths), 0.5) < SIGNIFICANCE)
