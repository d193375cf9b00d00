"""A site's weight and noise in a table's statistics without DP, alone or in a masked sum.

Alone, a site of n people has the weight f(n) = min(n / ``FULL_WEIGHT_SIZE``, 1), and adds noise of
a fixed size to each cell. In a masked sum with at least h honest sites, they share that noise.

Site j states its number of rows d_j. Its *pooled size* D_j is d_j plus the h − 1 smallest sizes of
the others, and x_j ≤ 1 is its number of people per stated row. It then takes

- the weight f(D_j),
- the fraction (d_j / D_j) · (f(D_j) / f(x_j D_j))² of the variance in a cell, and
- the fraction (d_j / D_j) · f(D_j) of the variance that hides a gap (:mod:`.gaps`) at weight 1.

**The honest sites have at least the noise of one site with all their people.** Let them have S rows
and P ≥ Σ x_j d_j people. Any h − 1 honest peers are at least as large as the h − 1 smallest, so
D_j ≤ S whatever colluders state, and no person weighs more than f(S).

- Cells. f(D)² / (D f(xD)²) falls with D, so site j adds at least (d_j / S) · f(S)² / f(x_j S)².
  Since 1 / f(xS)² is convex in x, these sum to at least f(S)² / f(P)² (Jensen's inequality).
  Relative to a person's weight, that is the noise 1 / f(P) of the one site.
- Gaps. Site j adds d_j / max(D_j, ``FULL_WEIGHT_SIZE``) ≥ (d_j / S) · f(S)² of its own gap's
  variance. A gap is convex in the distribution of the rows, so the mean of the squared gaps is at
  least that of the pooled rows. This step needs the stated sizes to be proportional to the rows.
  It is approximate for a product of two columns that both have gaps of over half their range.

**A small site with many classes gets less than f(D_j).** It fills each class of one person or
nobody with the mean of its other people, who thus count several times, whereas the one site would
have few such classes. Its weight is lowered until they count at most ``MAX_REPEATS`` times f(D_j),
but not below its weight alone. This assumes the worst labels, since the server can read the weight.

The noise in the class sizes is not shared. They are sent with and without the weight, so the server
could cancel the noise of all sites that have the same weight. A validation also repeats them, and
a second draw could be averaged with the first.
"""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from fedkd.generators.perturbation import COUNT_NOISE, SiteShare

FULL_WEIGHT_SIZE = 100  # people. The noise hides little in a smaller site, unless it weighs less.
# The root mean square weight that the noise in its size gives each person in a class of two.
MAX_REPEATS = math.hypot(1, COUNT_NOISE / 2)


class SiteScales(NamedTuple):
    """The factors that a site applies to its statistics.

    Attributes:
        weight: How much a person counts.
        cells: Multiplies the standard deviation of the noise in each value.
        gaps: Multiplies that of the noise which hides a person of weight 1 who crosses a gap.
    """

    weight: float
    cells: float
    gaps: float

    @classmethod
    def of(cls, num_people: float, num_classes: int, share: SiteShare | None = None) -> SiteScales:
        """Return the factors of a site that has a ``share`` of the noise, or else adds all of it.

        Example:
            >>> SiteScales.of(25, 2)
            SiteScales(weight=0.25, cells=1.0, gaps=0.25)
            >>> SiteScales.of(25, 2, SiteShare(size=25, pooled_size=100))
            SiteScales(weight=1.0, cells=0.5, gaps=0.5)
        """
        if share is None:
            return cls(_weight(num_people), 1.0, _weight(num_people))
        fraction = share.size / share.pooled_size
        weight = _weight(share.pooled_size)
        pooled_people = min(max(num_people, 1), share.size) / fraction
        cells = math.sqrt(fraction) * weight / _weight(pooled_people)
        limit = max(weight * MAX_REPEATS / _repeats(num_people, num_classes), _weight(num_people))
        return cls(min(weight, limit), cells, math.sqrt(fraction * weight))


def divide_noise(sizes: Mapping[str, int], num_honest: int) -> dict[str, SiteShare]:
    """Return each site's share, given their stated sizes and the fewest honest ones in a sum.

    Example:
        >>> shares = divide_noise({"a": 10, "b": 20, "c": 70}, num_honest=2)
        >>> [share.pooled_size for share in shares.values()]
        [30, 30, 80]
    """
    *smallest, last = sorted(sizes.values())[:num_honest]
    others = sum(smallest)
    return {name: SiteShare(size, others + max(size, last)) for name, size in sizes.items()}


def summed_scales(
    shares: Iterable[SiteShare], num_people: float, num_classes: int
) -> tuple[float, float]:
    """Return the mean weight of a person in a sum, and its noise in multiples of one site's.

    Args:
        shares: Those of the sites in the sum.
        num_people: Their total. No site tells its own number, so all get the same people per row.
        num_classes: Number of classes.
    """
    shares = list(shares)
    total = sum(share.size for share in shares)
    scales = [
        SiteScales.of(num_people * share.size / total, num_classes, share) for share in shares
    ]
    weighted = sum(share.size * own.weight for share, own in zip(shares, scales, strict=True))
    return weighted / total, math.hypot(*(own.cells for own in scales))


def _repeats(num_people: float, num_classes: int) -> float:
    """Return a person's root mean square weight if all other classes have at most one person."""
    num_described = max(num_people - num_classes + 1, 2)
    return math.hypot(num_people, COUNT_NOISE * math.sqrt(num_classes)) / num_described


def _weight(num_people: float) -> float:
    return min(num_people / FULL_WEIGHT_SIZE, 1)
