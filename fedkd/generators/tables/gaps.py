"""How far one person can move a column's feature, which sets the noise in its sums without DP.

A sum over a column that has only the values 0 and 100 is a count. To hide it as well as a histogram
does, the noise must be ``COUNT_NOISE`` times the gap between the two values. A schema does not tell
such a column from a measurement with the same range, so each client finds the gap in its own rows.
Taking the whole range for every column cost 8 hospitals of 100 patients .03 of AUROC.
"""

from fedkd._utils.arrays import Float64Array

MAX_GAP = 2.0  # Features lie in [-1, 1].
FILLING_SHARE = 0.1  # of a column's rows. So many inside a stretch make it no gap at all.


def largest_gap(positions: Float64Array, counts: Float64Array) -> float:
    """Return the width of the widest stretch of a numeric column that has hardly any rows inside.

    Rows at its ends do not matter, so a flag has the same gap with any number of carriers, or none.
    Rows inside shorten it gradually. With a threshold, the size of the noise would show whether one
    person has crossed it.

    Args:
        positions: The ascending position of each bin, in [-1, 1], shape (num_bins,).
        counts: The rows in each bin, and then the missing ones, shape (num_bins + 1,).

    Example:
        >>> import numpy as np
        >>> positions = np.array([-1.0, 0.0, 1.0])
        >>> largest_gap(positions, np.array([97, 0, 3, 0]))
        2.0
        >>> largest_gap(positions, np.array([60, 37, 3, 0]))
        1.0
    """
    shares = counts[:-1] / (counts.sum() or 1)
    up_to = shares.cumsum()
    inside = (up_to - shares) - up_to[:, None]
    widths = (positions - positions[:, None]).clip(0)
    return float((widths * (1 - inside / FILLING_SHARE)).max())
