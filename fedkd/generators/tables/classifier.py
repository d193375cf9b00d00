"""The classifier of table statistics: linear discriminant analysis, plus naive Bayes."""

import math
from collections.abc import Sequence

import numpy as np

from fedkd._utils.arrays import Float64Array
from fedkd.generators.column_partitions import Word
from fedkd.generators.histograms import Marginal
from fedkd.generators.moments import clipped_eigh, discriminant_temperature
from fedkd.generators.tables.moments import TableMoments

MIN_RIDGE = 0.01
NONLINEAR_WEIGHT = 0.5  # Columns are correlated, and naive Bayes counts their evidence twice.
MAX_LOG_RATIO = 3.0
TYPICAL_SCALE = 0.25  # prior mean of a squared standardized offset: a medium effect (Cohen, 1988)
NUM_SCORING_STEPS = 10


def fit_classifier(blocks: Sequence[TableMoments]) -> tuple[list[Float64Array], Float64Array]:
    """Fit additive log-likelihood ratios: LDA on the features, and naive Bayes for what they miss.

    Args:
        blocks: The table's columns, in blocks that count as independent within a class.

    Returns:
        For each column of each block, its cells' logits, shape (num_classes, num_cells), and biases
        without the class prior, shape (num_classes,).
    """
    fitted = [_fit_block(block) for block in blocks]
    separations = np.sum([own for _, own in fitted], axis=0)
    temperature = discriminant_temperature(separations, blocks[0].counts)
    logits = [column / temperature for columns, _ in fitted for column in columns]
    return logits, -separations / 2 / temperature


def _fit_block(moments: TableMoments) -> tuple[list[Float64Array], Float64Array]:
    """Return each column's logits, and each class's squared Mahalanobis distance from the mean."""
    correlations = moments.correlations
    values, vectors = clipped_eigh(correlations.matrix)
    ridge = MIN_RIDGE + 2 * moments.varies.sum() / moments.size + correlations.errors
    covariance = moments.balance((vectors * values) @ vectors.T + np.diag(ridge))
    weights = _posterior_weights(moments, covariance)
    separations = ((weights @ covariance) * weights).sum(axis=1)
    logits = []
    for marginal, table, span in moments.columns:
        if isinstance(marginal.cells, Word) and not table.size:  # It is left to the teachers.
            logits.append(np.zeros(marginal.probs.shape))
            continue
        # A tail that the noise hid lies many standard deviations out, so it is not extrapolated.
        occupied = table[marginal.probs.any(axis=0)]
        clipped = table.clip(occupied.min(axis=0), occupied.max(axis=0))
        standardized = (clipped - moments.center[span]) / moments.balanced_stddevs[span]
        nonlinear = _residual_log_ratios(marginal, table, moments.counts)
        discount = NONLINEAR_WEIGHT if table.size else 1
        logits.append(weights[:, span] @ standardized.T + discount * nonlinear)
    return logits, separations


def _posterior_weights(moments: TableMoments, covariance: Float64Array) -> Float64Array:
    """Return the inverse covariance times each class's expected offset from the overall mean.

    The offsets have a normal prior with that covariance, whose scale is fitted (empirical Bayes).
    A class that is mostly noise therefore gets weights near zero, and is predicted at its rate.

    Returns:
        Weights of the standardized features, shape (num_classes, num_features).
    """
    prior = moments.prior[:, None]
    sizes = moments.counts.clip(1)[:, None]
    sums, variances = moments.class_sums
    offsets = (sums - prior * sums.sum(axis=0)) / sizes / moments.balanced_stddevs * moments.varies
    # A large class pulls the overall mean toward its own, and thus away from the small ones.
    spreads = (1 - 2 * prior + np.square(prior).sum()).clip(1e-12)
    noise = (1 - 2 * prior + len(prior) * prior**2).clip(0) / sizes**2
    noise = noise * variances / moments.balanced_stddevs**2 * moments.varies
    sampling = (1 - prior) / sizes + 1e-12
    varies = moments.varies
    signals = spreads * _fit_scale(offsets[:, varies], spreads, (noise + sampling)[:, varies])
    # An offset above the universal threshold (Donoho and Johnstone, 1994) is shrunk less.
    excess = offsets**2 - 2 * math.log(max(offsets.size, 1)) * noise
    noise *= signals / np.maximum(signals, excess.clip(max=1))
    return np.array(
        [
            signal * np.linalg.solve((signal + chance) * covariance + np.diag(own_noise), offset)
            for signal, chance, own_noise, offset in zip(
                signals, sampling, noise, offsets, strict=True
            )
        ]
    )


def _fit_scale(offsets: Float64Array, spreads: Float64Array, errors: Float64Array) -> float:
    """Return the most probable scale of offsets with variance ``scale * spreads + errors``.

    Its prior is exponential. The result stays above zero, so that a signal too weak to detect still
    ranks the samples. ``spreads`` has shape (num_classes, 1), and the others (num_classes, width).
    """
    scale = 1.0
    for _ in range(NUM_SCORING_STEPS):
        weights = spreads / (scale * spreads + errors) ** 2
        information = float((weights * spreads).sum()) + 1e-12
        estimate = float((weights * (offsets**2 - errors)).sum()) / information
        estimate -= 1 / (information * TYPICAL_SCALE)
        scale = max(estimate, min(information**-0.5, TYPICAL_SCALE))
    return scale


def _residual_log_ratios(
    marginal: Marginal, features: Float64Array, counts: Float64Array
) -> Float64Array:
    """Return the log-likelihood ratios that a column's features cannot express.

    They are dropped unless they exceed chance, or the sum over many columns would be noise.

    Returns:
        One ratio per class and cell, shape (num_classes, num_cells).
    """
    pooled = counts @ marginal.probs / max(counts.sum(), 1)
    expected = np.outer(counts, pooled)
    observed = counts[:, None] * marginal.probs
    smoothing = 1 + marginal.noise
    ratios = np.log((observed + smoothing) / (expected + smoothing))
    design = np.column_stack([np.ones(len(pooled)), features])
    root = np.sqrt(pooled)[:, None]
    coefficients, _, rank, _ = np.linalg.lstsq(root * design, root * ratios.T, rcond=1e-6)
    # A nearly empty cell has a ratio of 0 for lack of evidence. That must not undo the trend.
    evidence = np.maximum(observed, expected)
    residuals = (ratios - (design @ coefficients).T) * evidence / (evidence + smoothing)
    degrees_of_freedom = (np.count_nonzero(pooled * marginal.resolved) - rank) * (len(counts) - 1)
    if degrees_of_freedom <= 0:
        return np.zeros(residuals.shape)
    # This is sampling error alone, since the probabilities are already shrunk for their noise.
    variances = (expected + 1) / (expected + smoothing) ** 2
    chi_squared = (residuals**2 / variances)[:, marginal.resolved].sum()
    by_chance = degrees_of_freedom + 2 * math.sqrt(2 * degrees_of_freedom)
    factor = 1 - by_chance / max(chi_squared, by_chance)  # James and Stein (1961)
    return np.asarray(factor * residuals.clip(-MAX_LOG_RATIO, MAX_LOG_RATIO))
