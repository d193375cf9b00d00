"""Estimate distributions from noisy histograms, without turning noise into samples."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd.generators.columns import Bins, Cells, Word

FALSE_DISCOVERY_RATE = 0.05
MIN_STDDEVS = 2.0  # of the rows in all unresolved cells of a column together


def find_occupied(
    columns: Sequence[Cells], histograms: Float64Array, counts: Float64Array, noise: float
) -> tuple[BoolArray, BoolArray]:
    """Tell the cells that hold rows from those that hold only noise.

    The procedure of Benjamini and Hochberg (1995) adapts its threshold: it is strict among many
    empty cells and lenient among full ones. If too few rows are found, the others must be spread
    thinly, and all of the column's cells count as occupied.

    Args:
        columns: The cells of each column.
        histograms: Their concatenated noisy counts, shape (num_classes, num_cells).
        counts: Class sizes, shape (num_classes,).
        noise: Standard deviation of the noise in each count.

    Returns:
        Whether each cell can hold rows, and whether its own counts are worth reading, both of
        shape (num_cells,). The latter implies the former.
    """
    p_values = _p_values(histograms, noise)
    stops = np.cumsum([cells.size for cells in columns])
    is_special = np.concatenate([_is_special(cells) for cells in columns])
    resolved = np.zeros(len(p_values), bool)
    resolved[is_special] = _discoveries(p_values[is_special])
    occupied = resolved.copy()
    for cells, stop in zip(columns, stops, strict=True):
        own = np.arange(stop - cells.size, stop)
        regular = own[~is_special[own]]
        found = _discoveries(p_values[regular])
        if isinstance(cells, Bins):  # The next bin has the tail, and noise there does no harm.
            found = scipy.ndimage.binary_dilation(found)
        resolved[regular] = found
        pooled = histograms[:, own[resolved[own]]].sum()
        error = noise * math.sqrt(len(counts) * resolved[own].sum())
        is_spread = counts.sum() - pooled > MIN_STDDEVS * error + 0.5 or not resolved[own].any()
        occupied[regular] = found | is_spread
    return occupied, resolved


def to_probabilities(
    histograms: Float64Array, counts: Float64Array, occupied: BoolArray, resolved: BoolArray
) -> Float64Array:
    """Estimate each class's distribution over the cells of one column.

    Args:
        histograms: Noisy counts, shape (num_classes, num_cells). The result has the same shape.
        counts: Class sizes, shape (num_classes,). Empty classes get the pooled distribution.
        occupied: The cells that can hold rows, shape (num_cells,).
        resolved: Those whose counts are used. The others share the remaining rows evenly.
    """
    estimates = np.zeros(histograms.shape)
    thin = occupied & ~resolved
    known = histograms[:, resolved]
    if thin.any():
        projected = project_counts(np.column_stack([known, counts - known.sum(axis=1)]), counts)
        estimates[:, resolved] = projected[:, :-1]
        estimates[:, thin] = projected[:, -1:] / thin.sum()
    else:
        estimates[:, resolved] = project_counts(known, counts)
    pooled = estimates.sum(axis=0)
    estimates[~estimates.any(axis=1)] = pooled if pooled.any() else occupied
    return np.asarray(estimates / estimates.sum(axis=1, keepdims=True))


def project_counts(counts: Float64Array, totals: Float64Array) -> Float64Array:
    """Return the nearest counts that are not negative and have given totals (Duchi et al., 2008).

    Clipping negative counts alone would add mass to every empty cell.

    Args:
        counts: Shape (num_rows, num_cells). The result has the same shape.
        totals: The sum of each row, shape (num_rows,).

    Example:
        >>> project_counts(np.array([[5.0, 1.0, -2.0]]), np.array([4.0]))
        array([[4., 0., 0.]])
    """
    descending = -np.sort(-counts, axis=1)
    excess = np.cumsum(descending, axis=1) - totals[:, None]
    shifts = (excess / np.arange(1, counts.shape[1] + 1)).max(axis=1, keepdims=True)
    return np.asarray((counts - shifts).clip(0))


def _p_values(histograms: Float64Array, noise: float) -> Float64Array:
    """Test each cell against being empty, by its sum over the classes and by its fullest class."""
    num_classes = len(histograms)
    scores = histograms / max(noise, 1e-3)
    pooled = scipy.special.ndtr(-scores.sum(axis=0) / math.sqrt(num_classes))
    fullest = num_classes * scipy.special.ndtr(-scores.max(axis=0))
    return np.asarray((2 * np.minimum(pooled, fullest)).clip(max=1))


def _is_special(cells: Cells) -> BoolArray:
    """Mark the cells that are empty in most columns: missing, and exact decimal values."""
    is_special = np.zeros(cells.size, bool)
    is_special[-1] = not isinstance(cells, Word)
    if isinstance(cells, Bins) and cells.widths.any():
        is_special[:-1] = cells.widths == 0
    return is_special


def _discoveries(p_values: Float64Array) -> BoolArray:
    return np.asarray(scipy.stats.false_discovery_control(p_values) <= FALSE_DISCOVERY_RATE)
