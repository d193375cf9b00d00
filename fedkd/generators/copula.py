"""Estimate a Gaussian copula and a linear discriminant from histograms and second moments."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.generators.base import log_prior
from fedkd.generators.columns import Bins, Cells
from fedkd.generators.moments import clipped_eigh, discriminant_temperature

TYPICAL_CORRELATION = 0.1  # prior standard deviation, for shrinking noisy correlations
MAX_CORRELATION = 0.98
MAX_COMMUNALITY = 0.99
BALANCED_SIZE = 50  # Smaller classes have less say in the variances of the classifier.
NOISE_RIDGE = 6  # per unit of noise in the covariance matrix
MIN_RIDGE = 0.01
PSEUDO_COUNT = 5.0  # samples of the pooled distribution that smooth each class's histogram
NONLINEAR_WEIGHT = 0.5
BANDWIDTH = 0.04  # of the kernel that smooths a numeric histogram, relative to the range


@dataclass(frozen=True)
class Marginal:
    """One column's estimated distribution in each class.

    Attributes:
        cells: The column's partition.
        probs: Cell probabilities, shape (num_classes, num_cells).
        features: The cells' features in [-1, 1], shape (num_cells, num_features). There are none
            if the second moments do not cover this column.
    """

    cells: Cells
    probs: Float64Array
    features: Float64Array


@dataclass(frozen=True)
class TableMoments:
    """The first and second moments of a table's features.

    Attributes:
        marginals: The columns.
        counts: Class sizes, shape (num_classes,).
        gram: Sum of the features' outer products, shape (num_features, num_features).
        count_noise: Standard deviation of the noise in a histogram's cell.
        gram_noise: The same for an entry of ``gram``.
    """

    marginals: Sequence[Marginal]
    counts: Float64Array
    gram: Float64Array
    count_noise: float
    gram_noise: float

    @cached_property
    def _total(self) -> float:
        return max(float(self.counts.sum()), 1.0)

    @cached_property
    def _prior(self) -> Float64Array:
        return self.counts / self._total

    @cached_property
    def _spans(self) -> list[slice]:
        stops = np.cumsum([marginal.features.shape[1] for marginal in self.marginals]).tolist()
        return list(map(slice, [0, *stops], stops))

    @cached_property
    def _means(self) -> Float64Array:
        return np.hstack([marginal.probs @ marginal.features for marginal in self.marginals])

    @cached_property
    def _within(self) -> tuple[Float64Array, Float64Array]:
        """The pooled within-class standard deviations and correlation matrix."""
        between = (self._means.T * self._prior) @ self._means
        covariance = self.gram / self._total - between
        is_exact = np.zeros(covariance.shape, bool)
        for marginal, span in zip(self.marginals, self._spans, strict=True):
            # Within a column, the histogram has the same information with less noise.
            second = (marginal.features.T * (self._prior @ marginal.probs)) @ marginal.features
            covariance[span, span] = second - between[span, span]
            is_exact[span, span] = True
        stddevs = np.sqrt(np.diag(covariance).clip(0) + 1e-4 + 0.1 / self._total)
        scales = np.outer(stddevs, stddevs)
        noise = np.where(is_exact, 0, self.gram_noise / self._total / scales)
        correlation = covariance / scales / (1 + (noise / TYPICAL_CORRELATION) ** 2)
        np.fill_diagonal(correlation, 1)
        return stddevs, correlation.clip(-1, 1)

    def classifier(self) -> tuple[Float64Array, Float64Array]:
        """Fit an additive classifier: LDA on the features, plus naive Bayes for what they miss.

        Returns:
            Each cell's logits, shape (num_classes, total_cells), and biases, shape (num_classes,).
        """
        _, correlation = self._within
        stddevs = self._balanced_stddevs()
        center = self._prior @ self._means
        pseudo_count = PSEUDO_COUNT + self.count_noise
        trust = (self.counts / (self.counts + pseudo_count))[:, None]
        means = trust * (self._means - center) / stddevs
        values, vectors = clipped_eigh(correlation)
        noise = self.gram_noise / self._total * len(values) ** 0.5
        ridge = MIN_RIDGE + 2 * len(values) / self._total + NOISE_RIDGE * noise
        weights = means @ (vectors / (values + ridge)) @ vectors.T
        separations = (weights * means).sum(axis=1)
        temperature = discriminant_temperature(separations, self.counts)
        bias = log_prior(self.counts) - separations / 2 / temperature
        logits = []
        for marginal, span in zip(self.marginals, self._spans, strict=True):
            linear = weights[:, span] @ ((marginal.features - center[span]) / stddevs[span]).T
            logits.append(linear + self._naive_bayes(marginal))
        return np.hstack(logits) / temperature, bias

    def _balanced_stddevs(self) -> Float64Array:
        """Average each feature's variance with nearly equal weights for all classes.

        Like logistic regression, this looks at the boundary between classes. The pooled variance
        would exaggerate a feature that is rare in a large class but common in a small one.
        """
        weights = self.counts / (self.counts + BALANCED_SIZE + 10 * self.count_noise)
        squares = np.hstack([marginal.probs @ marginal.features**2 for marginal in self.marginals])
        variances = weights @ (squares - self._means**2) / max(weights.sum(), 1e-9)
        return np.asarray(np.sqrt(variances.clip(0) + 1e-4 + 1 / self._total))

    def _naive_bayes(self, marginal: Marginal) -> Float64Array:
        """Return the log-likelihood ratios that the features cannot express, one per cell."""
        probs = marginal.probs.copy()
        size = probs.shape[1]
        if isinstance(marginal.cells, Bins):
            positions = np.linspace(0, 1, size - 1)
            kernel = scipy.special.softmax(
                -0.5 * (np.subtract.outer(positions, positions) / BANDWIDTH) ** 2, axis=1
            )
            probs[:, :-1] = probs[:, :-1] @ kernel
        pooled = self._prior @ probs + 1e-9
        # A cell's ratio is shrunk until its expected count stands out from chance and noise.
        expected = np.outer(self.counts, pooled)
        smoothing = 1 + self.count_noise
        ratios = np.log((self.counts[:, None] * probs + smoothing) / (expected + smoothing))
        if not marginal.features.size:
            return np.asarray(ratios)
        design = np.column_stack([np.ones(size), marginal.features])
        root = np.sqrt(pooled)[:, None]
        fitted = design @ np.linalg.lstsq(root * design, root * ratios.T, rcond=1e-3)[0]
        return np.asarray(NONLINEAR_WEIGHT * (ratios - fitted.T).clip(-3, 3))

    def copula(self, rank: int) -> tuple[Float64Array, Float64Array]:
        """Fit the correlations of two latent normal variables per column: value and missingness.

        Unordered categories are sorted by their strongest association with the other columns
        (optimal scaling). To first order in the Hermite expansion, the covariance of two monotone
        functions of latent variables is their correlation times both functions' mean slopes.

        Returns:
            Factor loadings of shape (2 * num_columns, rank), and a score of shape (total_cells,)
            by which each column's cells are sorted.
        """
        stddevs, correlation = self._within
        mixing = np.zeros((len(stddevs), 2 * len(self.marginals)))
        slopes = np.zeros((len(self.counts), mixing.shape[1]))
        orders = []
        for index, (marginal, span) in enumerate(zip(self.marginals, self._spans, strict=True)):
            probs = marginal.probs
            order = np.arange(probs.shape[1], dtype=np.float64)
            if marginal.features.size and isinstance(marginal.cells, Bins):
                values = marginal.features[:-1, 0]
                mixing[span.start, 2 * index] = 1
                slopes[:, 2 * index] = _mean_slopes(probs[:, :-1], values)
                if marginal.features.shape[1] == 2:
                    present = self._prior @ probs[:, :-1]
                    imputed = present @ values / max(present.sum(), 1e-9)
                    mixing[span.start + 1, 2 * index : 2 * index + 2] = imputed, 1
                    split = np.column_stack([1 - probs[:, -1], probs[:, -1]]).clip(0)
                    slopes[:, 2 * index + 1] = _mean_slopes(split, np.arange(2.0))
            elif marginal.features.size:
                others = np.delete(correlation[span], span, axis=1)
                mixing[span, 2 * index] = clipped_eigh(others @ others.T)[1][:, 0] / stddevs[span]
                order = marginal.features @ mixing[span, 2 * index]
                slopes[:, 2 * index] = _mean_slopes(probs, order)
            orders.append(np.argsort(np.argsort(order, kind="stable")).astype(np.float64))
        products = (slopes.T * self._prior) @ slopes
        active = np.flatnonzero(np.diag(products) > 1e-6)
        scaled = mixing[:, active] * stddevs[:, None]
        latent = scaled.T @ correlation @ scaled / products[np.ix_(active, active)].clip(1e-4)
        latent = latent.clip(-MAX_CORRELATION, MAX_CORRELATION)
        np.fill_diagonal(latent, 1)
        values, vectors = clipped_eigh(latent)
        factors = vectors * np.sqrt(values)
        # Some unique variance remains, whose square root would amplify rounding errors near zero.
        factors /= (np.linalg.norm(factors, axis=1, keepdims=True) / MAX_COMMUNALITY**0.5).clip(1)
        loadings = np.zeros((mixing.shape[1], rank))
        loadings[active, : min(rank, len(active))] = factors[:, :rank]
        return loadings, np.concatenate(orders)


def _mean_slopes(probs: Float64Array, scores: Float64Array) -> Float64Array:
    """Return E[Z score(Z)] per class, if a standard normal Z picks the cells in order of score."""
    order: Int64Array = np.argsort(scores, kind="stable")
    mass = probs.sum(axis=1)
    cumulative = np.cumsum(probs[:, order], axis=1)[:, :-1] / mass.clip(1e-12)[:, None]
    thresholds = scipy.special.ndtri(cumulative.clip(0, 1))
    densities = np.exp(-(thresholds**2) / 2) / np.sqrt(2 * np.pi)
    return np.asarray(mass * (densities @ np.diff(scores[order])))


def to_probabilities(histograms: Float64Array, counts: Float64Array) -> Float64Array:
    """Project noisy histograms onto those with the given totals (Duchi et al., 2008).

    Clipping negative counts alone would add mass to every empty cell.

    Args:
        histograms: Counts of shape (num_classes, num_cells). The result has the same shape.
        counts: Class sizes, shape (num_classes,). Empty classes get the pooled distribution.
    """
    descending = -np.sort(-histograms, axis=1)
    excess = np.cumsum(descending, axis=1) - counts[:, None]
    shifts = (excess / np.arange(1, histograms.shape[1] + 1)).max(axis=1, keepdims=True)
    projected = (histograms - shifts).clip(0)
    pooled = projected.sum(axis=0)
    if not pooled.any():
        pooled[:-1] = 1
    projected[~projected.any(axis=1)] = pooled
    return np.asarray(projected / projected.sum(axis=1, keepdims=True))
