"""Ordered bins, which turn a continuous target into classes."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import write_json
from fedkd._utils.model_records import read_record
from fedkd.columns.people import MIN_COUNT, ONE_ROW_EACH, count_people, shared_range
from fedkd.errors import ArgumentError, DataError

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
        return read_record(folder / BINS_FILE, cls._parse)

    @classmethod
    def _parse(cls, content: dict[str, list[float]]) -> Bins:
        return cls(tuple(map(float, content["edges"])), tuple(map(float, content["values"])))


def read_bins(bins: Any, key: str = "bins") -> int | Bins | None:
    """Return a number of bins, or bins whose values are their midpoints. ``key`` names it."""
    if bins is None:
        return None
    array = np.asarray(bins)
    if array.ndim == 0 and array.dtype.kind in "biu" and array >= 0:
        return int(array)
    are_edges = array.ndim == 1 and array.dtype.kind in "iuf" and len(array) > 2
    if not (are_edges and np.isfinite(array).all() and (array[1:] > array[:-1]).all()):
        message = "$key must be a count, or three or more increasing finite edges, not $value."
        raise ArgumentError(message, key=key, value=bins)
    edges = tuple(map(float, array))
    return Bins(edges, tuple((low + high) / 2 for low, high in pairwise(edges)))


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


def quantile_bins(target: Float64Array, num_bins: int, people: Int64Array = ONE_ROW_EACH) -> Bins:
    """Propose bins with similar counts, whose values are their means.

    No number rests on fewer than five people: the values are clipped to the range that so many
    reach, and each bin has as many. All numbers are rounded to about a tenth of the interquartile
    range or finer, and the outer edges outward. Ties can leave fewer than ``num_bins`` bins.

    Args:
        target: Finite values, shape (num_samples,).
        num_bins: Maximum number of bins.
        people: Their people, as in :mod:`fedkd.columns.people`.

    Raises:
        DataError: If too few people's values differ for two bins.

    Example:
        >>> quantile_bins(np.arange(100.0), 2)
        Bins(edges=(4.0, 50.0, 95.0), values=(24.7, 74.3))
    """
    shared = shared_range(target, people)
    if shared is None or shared[0] == shared[1]:
        raise DataError(
            f"The labels differ in too few people to propose bins, which need {MIN_COUNT} each.",
            key="--bins",
            code="too_few_people",
            hint="Give the edges of the bins, or pass `--bins 0` for classes.",
        )
    target = target.clip(*shared)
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
        parts = (edges[-1] <= target) & (target < cut), cut <= target
        if min(count_people(people, part) for part in parts) >= MIN_COUNT:
            edges.append(cut)
    if len(edges) == 1:  # Ties keep every quantile from dividing the people.
        edges.append(
            distinct[1] if 2 * np.sum(target == distinct[0]) > len(target) else distinct[-1]
        )
    edges.append(high if high > edges[-1] else round(high + 1 / scale, decimals))
    label = assign_bins(target, edges)
    means = (target[label == index].mean() for index in range(len(edges) - 1))
    values = tuple(round(float(mean), decimals + 1) for mean in means)
    return Bins(tuple(map(float, edges)), values, is_drafted=True)
