"""Estimate the first and second moments of a table's features from noisy statistics."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array
from fedkd.generators.base import signal_fraction
from fedkd.generators.histograms import Marginal

TYPICAL_CORRELATION = 0.1  # prior standard deviation, for shrinking noisy correlations
MIN_WITHIN_SHARE = 0.05  # of a feature's variance between the classes
BALANCED_SIZE = 50  # Smaller classes have less say in the variances of the classifier.
NUM_BALANCING_SWEEPS = 5


class FeatureSums(NamedTuple):
    """Unbiased sums of features by class.

    Attributes:
        values: Shape (num_classes, num_features).
        variances: The variance of the noise in each feature's sums, shape (num_features,).
    """

    values: Float64Array
    variances: Float64Array


class Correlations(NamedTuple):
    """The within-class correlations of features, pooled over the classes.

    Attributes:
        matrix: Shape (num_features, num_features). Noise can make it indefinite.
        errors: The expected norm of each row's error due to noise, shape (num_features,).
    """

    matrix: Float64Array
    errors: Float64Array


@dataclass(frozen=True)
class TableMoments:
    """The first and second moments of the features of a block of columns.

    Attributes:
        marginals: The columns.
        features: For each column, its cells' features in [-1, 1], shape (num_cells, width). The
            width is 0 if the column has too many categories.
        counts: Class sizes, shape (num_classes,).
        direct_sums: Class sums of features that were released as such, by the feature's index.
            They have less noise than those that follow from the histograms.
        gram: Sum of the features' outer products, shape (num_features, num_features), or None.
        gram_noise: Standard deviation of the noise in each of its entries, with its shape.
    """

    marginals: Sequence[Marginal]
    features: Sequence[Float64Array]
    counts: Float64Array
    direct_sums: dict[int, FeatureSums]
    gram: Float64Array | None = None
    gram_noise: Float64Array | float = 0.0

    @cached_property
    def size(self) -> float:
        """The number of rows, but at least 1."""
        return max(float(self.counts.sum()), 1.0)

    @cached_property
    def prior(self) -> Float64Array:
        """The class frequencies, shape (num_classes,)."""
        return self.counts / self.size

    @cached_property
    def columns(self) -> list[tuple[Marginal, Float64Array, slice]]:
        """Each column's distribution, its features, and their range among all features."""
        stops = np.cumsum([table.shape[1] for table in self.features]).tolist()
        spans = map(slice, [0, *stops], stops, strict=False)
        return list(zip(self.marginals, self.features, spans, strict=True))

    @cached_property
    def center(self) -> Float64Array:
        """The mean of each feature, shape (num_features,)."""
        center = self.prior @ self._means
        # In a wide table, noise hides the histograms, and the errors of their means would add up.
        for index, direct in self.direct_sums.items():
            center[index] = np.clip(direct.values.sum() / self.size, -1, 1)
        return center

    @cached_property
    def varies(self) -> BoolArray:
        """Whether each feature has more than one value, shape (num_features,)."""
        return self._ranges > 0

    @cached_property
    def class_sums(self) -> FeatureSums:
        """Each class's sums of the features minus their :attr:`center`."""
        parts = [
            FeatureSums(*marginal.sum_features(table - self.center[span], self.counts))
            for marginal, table, span in self.columns
        ]
        values, variances = map(np.hstack, zip(*parts, strict=True))
        for index, direct in self.direct_sums.items():
            values[:, index] = direct.values - self.counts * self.center[index]
            variances[index] = direct.variances * (1 + self.center[index] ** 2)
        return FeatureSums(values, variances)

    @property
    def whitened_sums(self) -> Float64Array:
        """The noisy class sums in units of their noise, shape (num_classes, num_values)."""
        sums, variances = self.class_sums
        is_noisy = self.varies & (variances > 0)
        whitened = [sums[:, is_noisy] / np.sqrt(variances[is_noisy])]
        for marginal, table, _ in self.columns:
            if not table.size:
                whitened.append(marginal.histograms[:, marginal.resolved] / marginal.noise)
        return np.hstack(whitened)

    @cached_property
    def stddevs(self) -> Float64Array:
        """The pooled within-class standard deviation of each feature, shape (num_features,)."""
        return self._average_stddevs(self.prior)

    @cached_property
    def balanced_stddevs(self) -> Float64Array:
        """The same with nearly equal weights for all classes.

        Like logistic regression, this looks at the boundary between classes. The pooled variance
        would exaggerate a feature that is rare in a large class but common in a small one.
        """
        return self._average_stddevs(self._balanced_weights)

    def balance(self, pooled: Float64Array) -> Float64Array:
        """Convert a covariance of the pooled classes to one with nearly equal weights for them.

        Only the histograms are by class, so only each column's own block is known. Iterative
        proportional fitting finds the nearest covariance with those blocks (Speed and Kiiveri,
        1986). Unlike rescaling each feature, it keeps their linear dependencies, such as one-hot
        features that sum to 1. Otherwise, the classes would seem to differ in a direction without
        variance, and get huge weights there.

        Args:
            pooled: The :attr:`correlations`, regularized to be positive definite.

        Returns:
            The covariance in units of :attr:`balanced_stddevs`, with the same regularization,
            shape (num_features, num_features).
        """
        stddevs = self.balanced_stddevs
        inverse = self.varies / stddevs
        targets = self._column_covariances(self._balanced_weights) * np.outer(inverse, inverse)
        np.fill_diagonal(targets, 1)
        targets += pooled - self.correlations.matrix
        if self.gram is None:  # The columns are independent, so their blocks are all there is.
            return np.asarray(targets)
        ratios = self.stddevs / stddevs
        covariance = pooled * np.outer(ratios, ratios)
        spans = [span for _, table, span in self.columns if table.size]
        for _ in range(NUM_BALANCING_SWEEPS):
            for span in spans:
                block = covariance[span, span]
                slopes = np.linalg.solve(block, covariance[span])
                covariance += slopes.T @ (targets[span, span] - block) @ slopes
        return covariance

    @cached_property
    def correlations(self) -> Correlations:
        """Each correlation, shrunk toward zero as far as it could be noise (Wiener filter)."""
        scales = np.outer(self.stddevs, self.stddevs)
        observed = np.zeros(scales.shape)
        noise = np.full(scales.shape, 1e12)
        if self.gram is not None:
            means = self._means.copy()
            for index, direct in self.direct_sums.items():
                means[:, index] = (direct.values / self.counts.clip(1)).clip(-1, 1)
            observed = (self.gram / self.size - (means.T * self.prior) @ means) / scales
            # Subtracting the means brings in their noise too.
            from_means = np.outer(len(means) * self.class_sums.variances, self.center**2)
            noise = (self.gram_noise**2 + from_means + from_means.T) / (self.size * scales) ** 2
        within = self._column_covariances(self.prior) / scales
        for _, _, span in self.columns:  # Within a column, its histogram says it all.
            observed[span, span] = within[span, span]
            noise[span, span] = 0
        signal = np.maximum(observed.clip(-1, 1) ** 2 - 2 * noise, TYPICAL_CORRELATION**2)
        trust = np.outer(self.varies, self.varies) * signal / (signal + noise)
        matrix = (trust * observed).clip(-1, 1)
        np.fill_diagonal(matrix, 1)
        return Correlations(matrix, np.sqrt((trust * noise).sum(axis=1)))

    @cached_property
    def _means(self) -> Float64Array:
        """The class means that the histograms give, shape (num_classes, num_features)."""
        return np.hstack([marginal.probs @ table for marginal, table, _ in self.columns])

    @cached_property
    def _ranges(self) -> Float64Array:
        values = (table[marginal.probs.any(axis=0)] for marginal, table, _ in self.columns)
        return np.concatenate([np.ptp(own, axis=0) for own in values])

    @cached_property
    def _balanced_weights(self) -> Float64Array:
        weights = self.counts / (self.counts + BALANCED_SIZE + 10 * self.marginals[0].noise)
        return np.asarray(weights / max(weights.sum(), 1e-9))

    def _column_covariances(self, weights: Float64Array) -> Float64Array:
        """Average the classes' covariances within each column, as a block-diagonal matrix."""
        covariance = np.zeros((len(self.center), len(self.center)))
        for marginal, table, span in self.columns:
            means = self._means[:, span]
            second = (table.T * (weights @ marginal.probs)) @ table
            covariance[span, span] = second - (means.T * weights) @ means
        return covariance

    def _average_stddevs(self, weights: Float64Array) -> Float64Array:
        variances = np.diag(self._column_covariances(weights))
        # A feature that separates the classes perfectly must not get an infinite weight.
        floor = MIN_WITHIN_SHARE * self.prior @ (self._means - self.center) ** 2
        floor += self._ranges**2 / (4 * self.size) + 1e-12
        return np.asarray(np.sqrt(variances.clip(0) + floor))


def estimate_signal(blocks: Sequence[TableMoments]) -> float:
    """Return the fraction of the squared differences between the classes' sums that is no noise."""
    if not blocks[0].marginals[0].noise:
        return 1.0
    sums = np.hstack([block.whitened_sums for block in blocks])
    return signal_fraction(sums, blocks[0].counts, 1.0)
