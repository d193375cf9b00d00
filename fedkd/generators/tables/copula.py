"""Estimate a Gaussian copula from a table's histograms and second moments."""

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd.generators.column_partitions import NumericBins
from fedkd.generators.moments import clipped_eigh
from fedkd.generators.tables.moments import TableMoments

TYPICAL_LATENT = 0.5  # prior standard deviation of a latent correlation
MAX_CORRELATION = 0.98
MAX_COMMUNALITY = 0.99


def fit_copula(moments: TableMoments, rank: int) -> tuple[Float64Array, list[Float64Array]]:
    """Fit the correlations of two latent normal variables per column: value and missingness.

    Unordered categories are sorted by their strongest association with the other columns
    (optimal scaling). To first order in the Hermite expansion, the covariance of two monotone
    functions of latent variables is their correlation times both functions' mean slopes.

    Returns:
        Factor loadings of shape (2 * num_columns, rank), and for each column, a score of shape
        (num_cells,) by which its cells are sorted.
    """
    stddevs = moments.stddevs
    correlation = moments.correlations.matrix
    mixing = np.zeros((len(stddevs), 2 * len(moments.marginals)))
    slopes = np.zeros((len(moments.counts), mixing.shape[1]))
    orders = []
    for index, (marginal, features, span) in enumerate(moments.columns):
        probs = marginal.probs
        order = np.arange(probs.shape[1], dtype=np.float64)
        if features.size and isinstance(marginal.cells, NumericBins):
            values = features[:-1, 0]
            mixing[span.start, 2 * index] = 1
            slopes[:, 2 * index] = _mean_slopes(probs[:, :-1], values)
            if features.shape[1] == 2:
                present = moments.prior @ probs[:, :-1]
                imputed = present @ values / max(present.sum(), 1e-9)
                mixing[span.start + 1, 2 * index : 2 * index + 2] = imputed, 1
                split = np.column_stack([1 - probs[:, -1], probs[:, -1]]).clip(0)
                slopes[:, 2 * index + 1] = _mean_slopes(split, np.arange(2.0))
        elif features.size:
            others = np.delete(correlation[span], span, axis=1)
            mixing[span, 2 * index] = clipped_eigh(others @ others.T)[1][:, 0] / stddevs[span]
            order = features @ mixing[span, 2 * index]
            slopes[:, 2 * index] = _mean_slopes(probs, order)
        orders.append(np.argsort(np.argsort(order, kind="stable")).astype(np.float64))
    products = (slopes.T * moments.prior) @ slopes
    active = np.flatnonzero(np.diag(products) > 1e-6)
    scaled = mixing[:, active] * stddevs[:, None]
    spreads = np.sqrt(np.einsum("ij,ik,kj->j", scaled, correlation, scaled, optimize=True).clip(0))
    attenuation = products[np.ix_(active, active)]
    # Dividing by a small attenuation, as for a rare category, would blow up errors (Wiener filter).
    error = 1 / moments.size + np.sum(moments.correlations.errors**2) / max(len(stddevs), 1) ** 2
    penalty = error / TYPICAL_LATENT**2 * np.outer(spreads, spreads) ** 2 + 1e-12
    latent = scaled.T @ correlation @ scaled * attenuation / (attenuation**2 + penalty)
    latent = latent.clip(-MAX_CORRELATION, MAX_CORRELATION)
    np.fill_diagonal(latent, 1)
    values, vectors = clipped_eigh(latent)
    factors = vectors * np.sqrt(values)
    # Some unique variance remains, whose square root would amplify rounding errors near zero.
    factors /= (np.linalg.norm(factors, axis=1, keepdims=True) / MAX_COMMUNALITY**0.5).clip(1)
    loadings = np.zeros((mixing.shape[1], rank))
    loadings[active, : min(rank, len(active))] = factors[:, :rank]
    return loadings, orders


def _mean_slopes(probs: Float64Array, scores: Float64Array) -> Float64Array:
    """Return E[Z score(Z)] per class, if a standard normal Z picks the cells in order of score."""
    order: Int64Array = np.argsort(scores, kind="stable")
    mass = probs.sum(axis=1)
    cumulative = np.cumsum(probs[:, order], axis=1)[:, :-1] / mass.clip(1e-12)[:, None]
    thresholds = scipy.special.ndtri(cumulative.clip(0, 1))
    densities = np.exp(-(thresholds**2) / 2) / np.sqrt(2 * np.pi)
    return np.asarray(mass * (densities @ np.diff(scores[order])))
