"""Estimate distributions from noisy histograms, without turning noise into samples."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd.generators.column_partitions import ColumnPartition, Indicator, NumericBins

FALSE_DISCOVERY_RATE = 0.05
SPECIAL_DISCOVERY_RATE = 0.005  # for cells that are empty in most columns
MAX_TILT_STEPS = 30
TILT_TOLERANCE = 1e-3  # in standard deviations of the values
MIN_PENALTY = 0.01  # keeps a tilt finite if no occupied cell lies beyond the mean
MAX_NARROWING = 8.0  # of a tilt, which then leaves a quarter of a normal distribution's width
MIN_STDDEVS = 2.0  # of a difference that is not taken for noise
MIN_HIDDEN_SHARE = 0.1  # of the rows. Less is not worth samples in cells that may be empty.
MIN_NOISE = 1e-3  # keeps the scores of exact counts finite


@dataclass(frozen=True)
class Marginal:
    """One column's estimated distribution in each class.

    Attributes:
        cells: The column's partition.
        histograms: The noisy counts, shape (num_classes, num_cells).
        noise: Standard deviation of the noise in each count.
        resolved: The cells whose counts stand out from the noise, shape (num_cells,). The others
            are empty, or share the remaining rows evenly.
        probs: Cell probabilities, with the shape of ``histograms``.
    """

    cells: ColumnPartition
    histograms: Float64Array
    noise: float
    resolved: BoolArray
    probs: Float64Array

    def sum_features(
        self, features: Float64Array, counts: Float64Array
    ) -> tuple[Float64Array, Float64Array]:
        """Sum features of the cells over each class. Unlike ``probs``, this clips no noise.

        Args:
            features: Shape (num_cells, num_features).
            counts: Class sizes, shape (num_classes,).

        Returns:
            Sums of shape (num_classes, num_features), and the variance of the noise in each
            feature's sums, shape (num_features,).
        """
        # What the resolved cells lack of a class's size lies in the others, or else is noise.
        thin = self.probs.any(axis=0) & ~self.resolved
        remainder = features[thin if thin.any() else self.resolved].mean(axis=0)
        excess = features[self.resolved] - remainder
        sums = self.histograms[:, self.resolved] @ excess + np.outer(counts, remainder)
        return sums, self.noise**2 * np.square(excess).sum(axis=0)

    def match_sums(
        self, values: Float64Array, sums: Float64Array, variance: float, counts: Float64Array
    ) -> Marginal:
        """Tilt each class's distribution toward a more precise estimate of its mean.

        Of all distributions with that mean, an exponential tilt is the nearest (Csiszár, 1975).

        Args:
            values: The value of each cell, in [-1, 1], shape (num_cells,).
            sums: Their noisy sum over each class, shape (num_classes,).
            variance: The variance of that noise.
            counts: Class sizes, shape (num_classes,).
        """
        sizes = counts.clip(1)
        pooled = np.average(self.probs, axis=0, weights=sizes)
        spread = pooled @ np.square(values - pooled @ values) + 1e-12
        own_variance = self.sum_features(values[:, None], counts)[1].item()
        # Rows that no resolved cell accounts for are spread evenly, but could lie anywhere.
        own_variance += spread * np.square(sizes * self.probs[:, ~self.resolved].sum(axis=1))
        own_variance = np.minimum(own_variance, spread * sizes**2) + 1e-12
        # This penalty gives each of the two estimates the weight of its precision.
        penalty = spread * (variance / own_variance + MIN_PENALTY)
        tilts = np.zeros(len(counts))
        probs = self.probs
        # In a sparse column, Newton's method can jump from one extreme to the other, and leave a
        # whole class on a rare value. So it bisects whenever it would leave the known bounds.
        low = np.full(len(counts), -np.inf)
        high = -low
        for _ in range(MAX_TILT_STEPS):
            means = probs @ values
            gradient = (sums / sizes).clip(-1, 1) - means - penalty * tilts
            is_moving = np.abs(gradient) > TILT_TOLERANCE * spread**0.5
            if not is_moving.any():
                break
            low = np.where(gradient > 0, tilts, low)
            high = np.where(gradient > 0, high, tilts)
            step = gradient / (probs @ values**2 - means**2 + penalty)
            newton = tilts + step.clip(-(spread**-0.5), spread**-0.5)
            safe = np.where((low < newton) & (newton < high), newton, (low + high) / 2)
            tilts = np.where(is_moving, safe, tilts)
            with np.errstate(divide="ignore"):
                probs = scipy.special.softmax(np.log(self.probs) + np.outer(tilts, values), axis=1)
        return replace(self, probs=probs)

    def limit_variance(
        self, values: Float64Array, squares: float, stddev: float, counts: Float64Array
    ) -> Marginal:
        """Narrow all classes alike, if they are wider than the column's second moment allows.

        Noise flattens a histogram, so that its classes seem to fill the column's whole range. The
        second moment is one sum over all classes and cells, and is far more precise.

        Args:
            values: The value of each cell, in [-1, 1], shape (num_cells,).
            squares: The noisy sum of their squares over all classes.
            stddev: The standard deviation of that noise.
            counts: Class sizes, shape (num_classes,).
        """
        present = self.probs[:, :-1]  # Missing values are no tail.
        means = self.probs @ values
        distances = np.square(values - means[:, None])
        within = squares - counts @ (means**2 + self.probs[:, -1] * distances[:, -1])
        limit = max(float(within), 0) + stddev  # Too narrow queries do more harm than too wide.
        distances = distances[:, :-1]
        scores = distances / ((present * distances).sum(axis=1, keepdims=True) + 1e-12)
        with np.errstate(divide="ignore"):
            logits = np.log(present + 1e-100 * ~present.any(axis=1, keepdims=True))

        def narrow(tilt: float) -> Float64Array:
            shares = scipy.special.softmax(logits - tilt * scores, axis=1)
            return np.asarray(shares * present.sum(axis=1, keepdims=True))

        def excess(tilt: float) -> float:
            return float(counts @ (narrow(tilt) * distances).sum(axis=1) - limit)

        if excess(0) <= 0:
            return self
        tilt = MAX_NARROWING
        if excess(tilt) < 0:
            tilt = scipy.optimize.brentq(excess, 0, tilt, rtol=TILT_TOLERANCE)
        return replace(self, probs=np.column_stack([narrow(tilt), self.probs[:, -1]]))


def estimate_marginals(
    columns: Sequence[ColumnPartition], histograms: Float64Array, counts: Float64Array, noise: float
) -> list[Marginal]:
    """Tell the cells that hold rows from those that hold only noise, and estimate the former.

    The procedure of Benjamini and Hochberg (1995) adapts its threshold: it is strict among many
    empty cells and lenient among full ones. Noisy classes are shrunk toward the pooled rows.

    Args:
        columns: The cells of each column.
        histograms: Their concatenated noisy counts, shape (num_classes, num_cells).
        counts: Class sizes, shape (num_classes,).
        noise: Standard deviation of the noise in each count.
    """
    p_values = _p_values(histograms, noise)
    is_special = np.concatenate([_is_special(cells) for cells in columns])
    resolved = np.zeros(len(p_values), bool)
    resolved[is_special] = _discoveries(p_values[is_special], SPECIAL_DISCOVERY_RATE)
    stops = np.cumsum([cells.size for cells in columns]).tolist()
    spans = list(map(slice, [0, *stops], stops, strict=False))
    for cells, span in zip(columns, spans, strict=True):
        regular = span.start + np.flatnonzero(~is_special[span])
        found = _discoveries(p_values[regular], FALSE_DISCOVERY_RATE)
        # The next bin has the tail, and noise there does no harm.
        if isinstance(cells, NumericBins):
            padded = np.pad(found, 1)
            found = padded[:-2] | found | padded[2:]
        resolved[regular] = found
    shrunk = histograms.copy()
    shrunk[:, resolved] = _shrink_classes(histograms[:, resolved], counts, noise)
    marginals = []
    for cells, span in zip(columns, spans, strict=True):
        own = histograms[:, span]
        known = own[:, resolved[span]]
        thin = ~(resolved[span] | is_special[span])
        lacks_rows = _lacks_rows(known, counts, noise)
        probs = _to_probabilities(shrunk[:, span], counts, resolved[span], thin & lacks_rows)
        if thin.any() and not lacks_rows:
            share = _hidden_share(known, counts, noise)
            empty = ~(probs.any(axis=0) | is_special[span])
            probs = (1 - share) * probs + share * empty / empty.sum()
        marginals.append(Marginal(cells, own, noise, resolved[span], probs))
    return marginals


def _shrink_classes(histograms: Float64Array, counts: Float64Array, noise: float) -> Float64Array:
    """Move each count toward its class's share of the cell, as far as the gap could be noise.

    Otherwise, a rare class is described mostly by its noise, and no real row resembles it. The gaps
    have a normal prior that is fitted to all of them (empirical Bayes), unless one stands out.

    Args:
        histograms: Noisy counts, shape (num_classes, num_cells). The result has the same shape.
        counts: Class sizes, shape (num_classes,).
        noise: Standard deviation of the noise in each count.
    """
    prior = (counts / (counts.sum() or 1))[:, None]
    even = prior * histograms.sum(axis=0)
    gaps = histograms - even
    errors = noise**2 * (1 - 2 * prior + len(prior) * prior**2) + 1e-12
    # A large class pulls the pooled distribution toward its own.
    spreads = prior**2 * (1 - 2 * prior + np.square(prior).sum()) * even.sum(axis=0).clip(0)
    scale = max((gaps**2 - errors).sum(), 0) / (spreads.sum() or 1)
    threshold = 2 * math.log(max(gaps.size, 1))  # universal (Donoho and Johnstone, 1994)
    signals = np.maximum(scale * spreads, gaps**2 - threshold * errors)
    return np.asarray(even + gaps * signals / (signals + errors))


def _lacks_rows(histograms: Float64Array, counts: Float64Array, noise: float) -> bool:
    """Return whether some cells, shape (num_classes, num_cells), clearly lack some of the rows."""
    error = noise * math.sqrt(histograms.size)
    return not histograms.size or float(counts.sum() - histograms.sum()) > MIN_STDDEVS * error + 0.5


def _hidden_share(histograms: Float64Array, counts: Float64Array, noise: float) -> float:
    """Return the share of the rows to expect outside some cells that do not clearly lack any.

    With few rows, not even most of them would be clearly missed, least of all from cells that were
    chosen for their high counts. This is the share's posterior mean under a uniform prior, or 0
    if that is negligible.

    Args:
        histograms: The cells' noisy counts, shape (num_classes, num_cells).
        counts: Class sizes, shape (num_classes,).
        noise: Standard deviation of the noise in each count.
    """
    shares = np.linspace(0, 1, 201)
    error = max(noise, MIN_NOISE) * math.sqrt(histograms.size)
    scores = (histograms.sum() - (1 - shares) * counts.sum()) / error
    share = float(shares @ scipy.special.softmax(-(scores**2) / 2))
    return share if share > MIN_HIDDEN_SHARE else 0.0


def _to_probabilities(
    histograms: Float64Array, counts: Float64Array, resolved: BoolArray, thin: BoolArray
) -> Float64Array:
    """Estimate each class's distribution over the cells of one column.

    Args:
        histograms: Noisy counts, shape (num_classes, num_cells). The result has the same shape.
        counts: Class sizes, shape (num_classes,). Empty classes get the pooled distribution.
        resolved: The cells whose counts are used, shape (num_cells,).
        thin: Other cells, which share the remaining rows evenly.
    """
    estimates = np.zeros(histograms.shape)
    known = histograms[:, resolved]
    if thin.any():
        projected = project_counts(np.column_stack([known, counts - known.sum(axis=1)]), counts)
        estimates[:, resolved] = projected[:, :-1]
        estimates[:, thin] = projected[:, -1:] / thin.sum()
    else:
        estimates[:, resolved] = project_counts(known, counts)
    pooled = estimates.sum(axis=0)
    estimates[~estimates.any(axis=1)] = pooled if pooled.any() else resolved | thin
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
    scores = histograms / max(noise, MIN_NOISE)
    pooled = scipy.special.ndtr(-scores.sum(axis=0) / math.sqrt(num_classes))
    fullest = num_classes * scipy.special.ndtr(-scores.max(axis=0))
    return np.asarray((2 * np.minimum(pooled, fullest)).clip(max=1))


def _is_special(cells: ColumnPartition) -> BoolArray:
    """Mark the cells that are empty in most columns: missing, and exact decimal values."""
    is_special = np.zeros(cells.size, bool)
    is_special[-1] = not isinstance(cells, Indicator)
    if isinstance(cells, NumericBins) and cells.widths.any():
        is_special[:-1] = cells.widths == 0
    return is_special


def _discoveries(p_values: Float64Array, rate: float) -> BoolArray:
    ascending = np.sort(p_values)
    limits = rate * np.arange(1, len(ascending) + 1) / max(len(ascending), 1)
    return np.asarray(p_values <= ascending[ascending <= limits].max(initial=-1))
