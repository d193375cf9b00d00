"""Cut samples in time order into contiguous blocks, which a split keeps whole.

Only samples near a cut have neighbors on the other side. So blocks are much longer than the
dependence reaches, and end where the samples change most, such as between two recordings. A client
that gets only some of the blocks finds such breaks again.
"""

from bisect import bisect
from itertools import pairwise

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.data.checks.row_order import WEAK_CORRELATION, is_sorted, rank_features, residuals
from fedkd.data.types.base import Inputs

HALF_LIVES_PER_BLOCK = 20
# A short file gets shorter blocks, so that it can spare a tenth of them and some of each class.
MIN_BLOCKS = 10
BLOCKS_PER_CLASS = 5
LABEL_DIM = 16  # More classes share their indicators, which bounds the memory.
# In a smooth signal, a cut inside a run of one label makes scores too high, and one between runs
# too low. At this weight of a new label, relative to new features, the two about cancel.
LABEL_WEIGHT = 0.25
FAINT_BREAK = 0.2  # of the largest change. A cut at a smaller one would divide a recording.
MAX_BLOCK_FRACTION = 0.5  # of the samples. No split could spare more.


def cut_blocks(inputs: Inputs, label: Int64Array) -> Int64Array:
    """Return the ascending index of each sample's block, shape (num_samples,).

    Args:
        inputs: One site's samples, in time order.
        label: Their class indices, shape (num_samples,).
    """
    num_samples = len(label)
    whole = np.zeros(num_samples, np.int64)
    features = residuals(rank_features(inputs), label, whole)
    features = features[:, (features[1:] * features[:-1]).mean(axis=0) > WEAK_CORRELATION]
    half_life = _half_life(features)
    window = max(1, half_life // 2)
    indicators = np.sqrt(LABEL_DIM) * (label[:, None] % LABEL_DIM == np.arange(LABEL_DIM))
    scores = _change_scores(features, window) + LABEL_WEIGHT * _change_scores(indicators, window)
    num_classes = len(np.unique(label))
    if num_classes > 1 and not is_sorted(label, whole):
        half_life = max(half_life, _label_half_life(label))
    count = max(
        MIN_BLOCKS,
        BLOCKS_PER_CLASS * num_classes,
        num_samples // (HALF_LIVES_PER_BLOCK * half_life),
    )
    count = min(count, num_samples // 2)
    # A recording lasts about two half-lives. Fewer blocks are better than cuts inside of it.
    min_length = max(2 * half_life, num_samples // (2 * count))
    min_length = min(min_length, num_samples // max(8, 3 * num_classes))
    is_cut = _choose_cuts(scores, count, min_length, min_count=num_classes + 1)
    return np.append(0, is_cut.cumsum())


def _half_life(features: Float64Array) -> int:
    """Return the lag at which the mean autocorrelation of centered features has halved."""

    def covariance(lag: int) -> float:
        return float(np.einsum("ij,ij", features[lag:], features[:-lag]) / (len(features) - lag))

    lag = 1
    half = covariance(1) / 2
    while 2 * lag < len(features) and covariance(lag) > half:
        lag += 1 + lag // 8
    return lag


def _label_half_life(label: Int64Array) -> int:
    """Return the lag at which labels agree half as much more often than by chance."""
    chance = np.square(np.bincount(label) / len(label)).sum()
    return round((1 - chance) / np.mean(np.diff(label) != 0) / 2) or 1


def _change_scores(features: Float64Array, window: int) -> Float64Array:
    """Compare the means before and after each gap between samples, shape (num_samples - 1,).

    The score is about 1 between unrelated recordings.
    """
    gaps = np.arange(1, len(features))
    starts = (gaps - window).clip(0)
    stops = (gaps + window).clip(max=len(features))
    scores = np.zeros(len(gaps))
    for column in features.T:
        sums = np.append(0, column.cumsum())
        before = (sums[gaps] - sums[starts]) / (gaps - starts)
        after = (sums[stops] - sums[gaps]) / (stops - gaps)
        scores += (after - before) ** 2 / (2 * features.shape[1])
    return scores


def _choose_cuts(scores: Float64Array, count: int, min_length: int, min_count: int) -> Int64Array:
    """Take the best gap near each even cut, and return 1 at those that are kept.

    Args:
        scores: How much the samples change at each gap, shape (num_samples - 1,).
        count: The number of blocks to aim for.
        min_length: The fewest samples in a block.
        min_count: Up to this number of blocks, even faint changes are cut.
    """
    edges = ((np.arange(count) + 0.5) * len(scores) / count).astype(np.int64)
    gaps = np.array([start + scores[start:stop].argmax() for start, stop in pairwise(edges)])
    is_cut = np.zeros(len(scores), np.int64)
    faint = FAINT_BREAK * scores.max()
    cuts = [-1, len(scores)]
    for gap in gaps[np.argsort(-scores[gaps], kind="stable")].tolist():
        index = bisect(cuts, gap)
        before = gap - cuts[index - 1]
        after = cuts[index] - gap
        is_needed = len(cuts) <= min_count or before + after > MAX_BLOCK_FRACTION * len(scores)
        if (is_needed or scores[gap] >= faint) and min(before, after) >= min_length:
            is_cut[gap] = 1
            cuts.insert(index, gap)
    return is_cut
