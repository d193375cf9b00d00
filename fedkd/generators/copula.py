"""Estimate a Gaussian copula and a linear discriminant from histograms and second moments."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
import scipy

from fedkd._utils.arrays import BoolArray, Float64Array, Int64Array
from fedkd.generators.base import log_prior
from fedkd.generators.columns import Bins, Cells
from fedkd.generators.moments import clipped_eigh, discriminant_temperature

TYPICAL_CORRELATION = 0.1  # prior standard deviation, for shrinking noisy correlations
MAX_CORRELATION = 0.98
MAX_COMMUNALITY = 0.99
BALANCED_SIZE = 50  # Smaller classes have less say in the variances of the classifier.
MIN_RIDGE = 0.01
import os
DIAG = 1
RIDGE_C = float(os.environ.get("RIDGE_C", 1))
NLW = float(os.environ.get("NLW", 0))
DN = float(os.environ.get("DN", 2))


@dataclass(frozen=True)
class Marginal:
    """One column's estimated distribution in each class.

    Attributes:
        cells: The column's partition.
        probs: Cell probabilities, shape (num_classes, num_cells).
        histograms: The noisy counts, of the same shape. Unlike ``probs``, they are unbiased.
        resolved: The cells whose counts are worth reading, shape (num_cells,).
        features: The cells' features in [-1, 1], shape (num_cells, num_features). There are none
            if the second moments have no room for this column.
    """

    cells: Cells
    probs: Float64Array
    histograms: Float64Array
    resolved: BoolArray
    features: Float64Array
    sums: Float64Array | None = None


@dataclass(frozen=True)
class TableMoments:
    marginals: Sequence[Marginal]
    counts: Float64Array
    gram: Float64Array | None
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
    def _center(self) -> Float64Array:
        return self._prior @ self._means

    @cached_property
    def _contrasts(self):
        """class mean - center (unbiased), and noise variance of a class sum"""
        sums, noise, offsets = [], [], []
        for m, span in zip(self.marginals, self._spans, strict=True):
            centered = (m.features - self._center[span]) * m.resolved[:, None]
            pooled = self._prior @ m.probs
            excess = m.histograms - np.outer(self._prior, m.histograms.sum(axis=0))
            if (pooled[~m.resolved] == 0).all():
                centered[m.resolved] -= centered[m.resolved].mean(axis=0)
            else:
                centered -= m.resolved[:, None] * ((pooled * ~m.resolved) @ (m.features - self._center[span]) / pooled[~m.resolved].sum())
            sums.append(excess @ centered)
            noise.append(np.square(centered).sum(axis=0))
            if m.sums is not None:
                sums[-1][:, 0] = m.sums - self._prior * m.sums.sum()
                noise[-1][0] = (1 + self._center[span][0] ** 2) / 25
        return np.hstack(sums) / self.counts.clip(1)[:, None] * (self.counts > 0)[:, None], self.count_noise**2 * np.concatenate(noise)

    @cached_property
    def _floor(self):
        ranges = [np.ptp(m.features[m.probs.any(axis=0)], axis=0) for m in self.marginals]
        return np.square(np.concatenate(ranges)) * (1e-4 + 0.1 / self._total) + 1e-12

    @cached_property
    def _within(self):
        """The pooled within-class standard deviations and correlation matrix."""
        means = self._means.copy()
        has_sums = np.zeros(means.shape[1], bool)
        for m, span in zip(self.marginals, self._spans, strict=True):
            if m.sums is not None:
                means[:, span.start] = (m.sums / self.counts.clip(1)).clip(-1, 1)
                has_sums[span.start] = True
        between = (means.T * self._prior) @ means
        rough = (self._means.T * self._prior) @ self._means
        covariance = np.zeros(between.shape) if self.gram is None else self.gram / self._total - between
        is_exact = np.zeros(covariance.shape, bool)
        direct = np.diag(covariance).copy()
        for marginal, span in zip(self.marginals, self._spans, strict=True):
            # Within a column, the histogram has the same information with less noise.
            second = (marginal.features.T * (self._prior @ marginal.probs)) @ marginal.features
            covariance[span, span] = second - rough[span, span]
            is_exact[span, span] = True
        own = np.diag(covariance).copy()
        self.__dict__["_ratio"] = 1.0
        if DIAG:
            better = np.where(has_sums & (own > 1e-11), np.maximum(direct, np.minimum(own, self.gram_noise / self._total)), own)
            np.fill_diagonal(covariance, better)
            self.__dict__["_ratio"] = np.sqrt((better.clip(0) + self._floor) / (own.clip(0) + self._floor))
        stddevs = np.sqrt(np.diag(covariance).clip(0) + self._floor)
        scales = np.outer(stddevs, stddevs)
        mean_noise = np.outer(len(self.counts) * self._contrasts[1], self._center**2)
        noise = (self.gram_noise**2 + mean_noise + mean_noise.T) / (self._total * scales) ** 2
        noise = np.where(is_exact, 0, noise + 1e12 * (self.gram is None))
        observed = covariance / scales
        signal = np.maximum(observed.clip(-1, 1) ** 2 - 2 * noise, TYPICAL_CORRELATION**2)
        trust = signal / (signal + noise)
        correlation = observed * trust
        np.fill_diagonal(correlation, 1)
        varies = np.diag(covariance) > 1e-11
        correlation *= np.outer(varies, varies) + np.diag(~varies)
        return stddevs, correlation.clip(-1, 1), np.sqrt((trust * noise) @ varies), varies

    def classifier(self) -> tuple[Float64Array, Float64Array]:
        _, correlation, uncertainty, varies = self._within
        stddevs = self._balanced_stddevs() * self._ratio
        contrasts, noise = self._contrasts
        means = contrasts / stddevs
        values, vectors = clipped_eigh(correlation)
        ridge = MIN_RIDGE + DN * varies.sum() / self._total + RIDGE_C * uncertainty
        covariance = (vectors * values) @ vectors.T + np.diag(ridge)
        p = self._prior
        sizes = self.counts.clip(1)
        noise = np.outer((1 - 2 * p + len(p) * p**2).clip(0) / sizes**2, noise / stddevs**2)
        sampling = ((1 - p) / sizes)[:, None] + 1e-12
        spreads = (1 - 2 * p + p @ p).clip(1e-12)[:, None]
        signal = 1.0
        errors = (noise + sampling)[:, varies]
        for _ in range(10):
            w = spreads / (spreads * signal + errors) ** 2
            info = (w * spreads).sum() + 1e-12
            signal = max((w * (means[:, varies] ** 2 - errors)).sum() / info, (2 * len(p) / max(len(p) - 1, 1) / info) ** 0.5 / 2)
        weights = np.zeros(means.shape)
        for c in range(len(p)):
            tau = spreads[c] * signal
            weights[c] = tau * np.linalg.solve((tau + sampling[c]) * covariance + np.diag(noise[c]), means[c])
        separations = ((weights @ covariance) * weights).sum(axis=1)
        temperature = discriminant_temperature(separations, self.counts)
        bias = -separations / 2 / temperature
        logits = []
        for marginal, span in zip(self.marginals, self._spans, strict=True):
            linear = weights[:, span] @ ((marginal.features - self._center[span]) / stddevs[span]).T
            weight = 1.0
            if marginal.features.size:
                others = np.delete(correlation[span], span, axis=1)
                weight = NLW or 1 / (1 + np.square(others).sum(axis=1).max())
            logits.append(linear + weight * self._naive_bayes(marginal))
        return np.hstack(logits) / temperature, bias

    def _balanced_stddevs(self) -> Float64Array:
        """Average each feature's variance with nearly equal weights for all classes.

        Like logistic regression, this looks at the boundary between classes. The pooled variance
        would exaggerate a feature that is rare in a large class but common in a small one.
        """
        weights = self.counts / (self.counts + BALANCED_SIZE + 10 * self.count_noise)
        squares = np.hstack([marginal.probs @ marginal.features**2 for marginal in self.marginals])
        variances = weights @ (squares - self._means**2) / max(weights.sum(), 1e-9)
        return np.asarray(np.sqrt(variances.clip(0) + 3 * self._floor))

    def _naive_bayes(self, marginal: Marginal) -> Float64Array:
        """Return the log-likelihood ratios that the features cannot express, one per cell."""
        pooled = self._prior @ marginal.probs
        expected = np.outer(self.counts, pooled)
        # A cell's ratio is shrunk until its expected count stands out from chance and noise.
        smoothing = 1 + self.count_noise
        ratios = np.log((self.counts[:, None] * marginal.probs + smoothing) / (expected + smoothing))
        design = np.column_stack([np.ones(len(pooled)), marginal.features])
        root = np.sqrt(pooled)[:, None]
        solver = np.linalg.pinv(root * design, rcond=1e-6)
        residuals = ratios - (design @ solver @ (root * ratios.T)).T
        residuals *= pooled > 0
        dof = (marginal.resolved.sum() - np.linalg.matrix_rank((root * design)[marginal.resolved])) * (len(self.counts) - 1) if marginal.resolved.any() else 0
        if dof <= 0:
            return np.zeros(ratios.shape)
        variances = (expected + self.count_noise**2 + 1e-9) / (expected + smoothing) ** 2
        chi2 = (residuals**2 / variances)[:, marginal.resolved].sum()
        factor = max(0, 1 - (dof + 2 * (2 * dof) ** 0.5) / max(chi2, 1e-9))
        return np.asarray(factor * residuals.clip(-3, 3))

    def copula(self, rank: int) -> tuple[Float64Array, Float64Array]:
        """Fit the correlations of two latent normal variables per column: value and missingness.

        Unordered categories are sorted by their strongest association with the other columns
        (optimal scaling). To first order in the Hermite expansion, the covariance of two monotone
        functions of latent variables is their correlation times both functions' mean slopes.

        Returns:
            Factor loadings of shape (2 * num_columns, rank), and a score of shape (total_cells,)
            by which each column's cells are sorted.
        """
        stddevs, correlation, *_ = self._within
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
