"""Ordered bins, which turn a continuous target into classes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import read_json_or_none, write_json

BINS_FILE = "bins.json"


@dataclass(frozen=True)
class Bins:
    """The bins of a continuous target, as saved with a student.

    Attributes:
        edges: Increasing bin edges, one more than there are bins.
        values: The value that each bin contributes to the expected value of a prediction.
        is_drafted: Whether :func:`quantile_bins` has just derived them from data.
    """

    edges: tuple[float, ...]
    values: tuple[float, ...]
    is_drafted: bool = field(default=False, compare=False, repr=False)

    def save(self, folder: Path) -> None:
        """Write the bins to a student's directory."""
        write_json(folder / BINS_FILE, {"edges": self.edges, "values": self.values})

    @classmethod
    def load(cls, folder: Path) -> Bins | None:
        """Read the bins of a saved student, or return None if its target is not continuous."""
        content = read_json_or_none(folder / BINS_FILE)
        return None if content is None else cls(tuple(content["edges"]), tuple(content["values"]))


def bin_names(edges: Sequence[float]) -> tuple[str, ...]:
    """Return the class name of each bin.

    Example:
        >>> bin_names([0, 2.5, 10])
        ('0 to 2.5', '2.5 to 10')
    """
    numbers = (repr(float(edge)).removesuffix(".0") for edge in edges)
    return tuple(f"{low} to {high}" for low, high in pairwise(numbers))


def assign_bins(target: Float64Array, edges: Sequence[float]) -> Int64Array:
    """Return the bin of each value, shape (num_samples,).

    A bin includes its lower edge. Values beyond the outer edges go to the first or last bin.

    Args:
        target: The values, shape (num_samples,).
        edges: Increasing bin edges.
    """
    return np.searchsorted(edges[1:-1], target, side="right").astype(np.int64)


def quantile_bins(target: Float64Array, num_bins: int) -> Bins:
    """Propose bins with similar counts, whose values are their means.

    All numbers are rounded to about a tenth of the interquartile range or finer, and the outer
    edges outward. Ties can leave fewer than ``num_bins`` bins.

    Args:
        target: Finite values, at least two of them distinct, shape (num_samples,).
        num_bins: Maximum number of bins.

    Example:
        >>> quantile_bins(np.arange(100.0), 2)
        Bins(edges=(0.0, 50.0, 99.0), values=(24.5, 74.5))
    """
    distinct = np.unique(target)
    spread = np.ptp(np.quantile(distinct, [0.25, 0.75]))
    decimals = 1 - int(np.floor(np.log10(spread)))
    scale = 10.0**decimals
    low = round(np.floor(distinct[0] * scale) / scale, decimals)
    high = round(np.ceil(distinct[-1] * scale) / scale, decimals)
    levels = np.linspace(0, 1, num_bins + 1)[1:-1]
    # A frequent minimum, such as a cost of 0, gets one bin and leaves the others to the rest.
    is_inflated = np.mean(target == distinct[0]) > 1 / num_bins
    rest = target[target > distinct[0]]
    cuts = np.quantile(rest, levels - levels[0]) if is_inflated else np.quantile(target, levels)
    edges = [low]
    for cut in np.unique(cuts.round(decimals)):
        if ((edges[-1] <= target) & (target < cut)).any() and cut <= distinct[-1]:
            edges.append(cut)
    edges.append(high if high > edges[-1] else round(high + 1 / scale, decimals))
    label = assign_bins(target, edges)
    means = (target[label == index].mean() for index in range(len(edges) - 1))
    values = tuple(round(float(mean), decimals + 1) for mean in means)
    return Bins(tuple(map(float, edges)), values, is_drafted=True)
