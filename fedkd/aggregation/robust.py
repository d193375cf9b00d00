"""Combinations of the teachers that few bad ones cannot spoil.

Two kinds: centers that stand in place of the weighted mean of a row (``median``, ``trimmed-mean``,
``geometric-median``), and factors of the teachers' weights, drawn from all rows before any target
is made, which serve every method (``agreement``, ``expguard``).

A center breaks only where bad teachers have enough *weight* on a row: half of it, or the trimmed
share. The factors count clients, whatever size they claim: ``expguard`` holds while most of them
are honest, ``agreement`` while fewer than a third attack together. Of two teachers nobody can say
which one is bad: then every rule is the mean.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

import numpy as np

from fedkd._utils.arrays import BoolArray, Float64Array, FloatArray
from fedkd.aggregation.chunks import chunk_slices, iter_chunks, read_teachers
from fedkd.aggregation.weights import WeightingScheme
from fedkd.protocol.predictions import TeacherPredictions

RobustEstimator = Literal["median", "trimmed-mean", "geometric-median"]
TRIM_FRACTION = 0.2  # of the weight, at either end
TOLERANCE = 1e-3  # a geometric median's mean distance is at most this above the smallest
OUTLIER_THRESHOLD = 5.0  # standard deviations below the usual agreement
LOW_AGREEMENT, MIN_AGREEMENT = (
    0.7,
    0.05,
)  # shares of it: nobody above is an outsider, everybody below
STEP = 3.0  # of ExpGuard, for a teacher that is as far from the center as usual
_NEAR = 1e-4  # shorter distances count as this one, so that an answer itself can be the median
MAX_PEERS = 500
_MAX_STEPS = 1000
_ALONE = 1e-6  # weight of all others, in float32


def robust_aggregate(rule: RobustEstimator, weights: FloatArray, probs: FloatArray) -> Float64Array:
    """Return one distribution a row out of the teachers', (rows, labels).

    Args:
        rule: ``median`` and ``trimmed-mean`` go label by label and are made to sum to one.
        weights: of the teachers on each row, (teachers, rows); one that weighs nothing has no vote.
        probs: their answers, (teachers, rows, labels), strictly positive.
    """
    shares = np.asarray(weights / weights.sum(axis=0, dtype=np.float64), np.float64)
    match rule:
        case "median":
            # All but a hair is trimmed: the middle value is left, or two of them alike.
            return _trimmed_mean(shares, probs, 0.5 - 1e-9)
        case "trimmed-mean":
            return _trimmed_mean(shares, probs, TRIM_FRACTION)
        case "geometric-median":
            return _geometric_median(shares, np.asarray(probs, np.float64))


def _trimmed_mean(shares: Float64Array, probs: FloatArray, trim: float) -> Float64Array:
    """Return the mean, label by label, without a share ``trim`` of the weight at either end."""
    values = np.ascontiguousarray(probs.transpose(1, 2, 0), np.float32)
    ranked = np.ascontiguousarray(shares.T)[:, None]
    if (shares != shares[0]).any():  # equal weights need no argsort, which dominates the cost
        ranked = np.take_along_axis(ranked, values.argsort(axis=2), axis=2)
    kept = np.diff(ranked.cumsum(axis=2).clip(trim, 1 - trim), axis=2, prepend=trim)
    means = (kept * np.sort(values, axis=2)).sum(axis=2)
    return np.asarray(means / means.sum(axis=1, keepdims=True), np.float64)


def _geometric_median(shares: Float64Array, probs: Float64Array) -> Float64Array:
    """Return the distribution with the least mean distance to the teachers' (Weiszfeld 1937).

    Distances are smoothed as by Pillutla, Kakade and Harchaoui (IEEE TSP 2022). A row is done when
    the slope there, times the largest distance between distributions, is below the tolerance.
    """
    center = np.einsum("kn,knc->nc", shares, probs)
    moving = np.arange(len(center))
    for _ in range(_MAX_STEPS):
        current, answers = center[moving], probs[:, moving]
        distances = np.linalg.norm(answers - current, axis=2)
        pull = shares[:, moving] / np.maximum(distances, _NEAR)
        total = pull.sum(axis=0)[:, None]
        center[moving] = np.einsum("kn,knc->nc", pull, answers) / total
        slopes = np.linalg.norm(total * (center[moving] - current), axis=1)
        moving = moving[slopes * np.sqrt(2) > TOLERANCE - _NEAR]
        if not len(moving):
            break
    return np.asarray(center, np.float64)


@dataclass(frozen=True)
class AgreementScores:
    """How each teacher's answers go with those of the others.

    Attributes:
        agreement: the correlation between its answers and theirs that a third of the other teachers
            reach, (teachers,) from −1 to 1. Each teacher's mean answer is subtracted first: clients
            with unlike label shares differ in that alone, while one that answers always the same,
            at random or wrongly agrees with nobody.
        distance: mean L1 distance from the label-wise median of all teachers, (teachers,), 0 to 2.
        null_std: standard deviation of a correlation between answers that have nothing in common, at
            most: those that vary in one direction alone.
    """

    agreement: Float64Array
    distance: Float64Array
    null_std: float

    @property
    def outliers(self) -> BoolArray:
        """Who agrees much less with the others than is usual, and not by chance, (teachers,).

        Among clients that are alike a little less is much; skewed ones differ more of themselves.
        """
        usual = float(np.median(self.agreement))
        deviation = 1.4826 * float(np.median(np.abs(self.agreement - usual)))
        least = max(usual - OUTLIER_THRESHOLD * deviation, MIN_AGREEMENT * usual)
        return self.agreement < min(least, LOW_AGREEMENT * usual, usual - 2.5 * self.null_std)

    def trust_weights(self, rule: Literal["agreement", "expguard"]) -> Float64Array:
        """Return factors of the teachers' weights, (teachers,).

        ``agreement`` leaves the outsiders out. ``expguard`` is exp(−η Σ_x ‖p_k(x) − center(x)‖₁)
        (Roux, Zimmer and Pokutta, ICLR 2025); its η suits the usual distance, whatever the number
        of rows.
        """
        if rule == "agreement":
            return np.where(self.outliers, 0.0, 1.0)
        usual = float(np.median(self.distance))
        excess = self.distance - self.distance.min()
        return np.asarray(np.exp(-STEP * excess / usual) if usual > 0 else np.ones(len(excess)))


def leave_one_out_influence(
    predictions: TeacherPredictions, weighting: WeightingScheme
) -> Float64Array:
    """Return how far the mixture of all teachers moves without each of them, (teachers,), 0 to 1.

    That is the total variation, mean over rows, between Σ_j w_j p_j and the same without teacher k,
    whose weights are made to sum to one again. A row that nobody else answered becomes uniform.
    """
    moved = np.zeros(len(predictions.clients))
    for probs, weights in iter_chunks(predictions, weighting):
        center = np.einsum("kn,knc->nc", weights, probs)
        distances = np.abs(probs - center).sum(axis=2) / 2
        others = 1 - weights.astype(np.float64)
        alone = others < _ALONE
        shifts = weights / np.where(alone, 1.0, others) * distances
        bare = np.abs(probs - 1 / predictions.num_classes).sum(axis=2) / 2
        moved += np.where(alone, bare, shifts).sum(axis=1)
    return np.asarray(moved / predictions.num_samples, np.float64)


def compute_agreement_scores(
    predictions: TeacherPredictions, means: Float64Array
) -> AgreementScores:
    """Compare all teachers on all rows; one that did not answer a row is not compared there.

    Each is compared with all others, or with ``MAX_PEERS`` of them where there are more.

    Args:
        predictions: the answers as they came.
        means: each teacher's mean answer, (teachers, labels).
    """
    teachers = len(predictions.clients)
    peers = np.unique(np.linspace(0, teachers - 1, min(teachers, MAX_PEERS)).astype(np.int64))
    everyone = len(peers) == teachers
    products, squares, theirs = (np.zeros((teachers, len(peers))) for _ in range(3))
    distances, answered = np.zeros(teachers), np.zeros(teachers)
    for rows in chunk_slices(predictions, teachers):
        probs, present = (
            np.stack(list(read_teachers(predictions, rows))),
            predictions.read_mask(rows),
        )
        deviations = (probs - means[:, None]) * present[:, :, None]
        flat = deviations.reshape(teachers, -1)
        norms = (deviations**2).sum(axis=2)
        products += flat @ (flat if everyone else flat[peers]).T
        squares += norms @ present[peers].T
        theirs += present @ norms[peers].T
        votes = np.where(present.any(axis=0), present, 1)  # on a row that nobody answered, all
        center = robust_aggregate("median", votes, probs)
        distances += (np.abs(probs - center).sum(axis=2) * present).sum(axis=1)
        answered += present.sum(axis=1)
    scales = np.sqrt(squares * theirs)
    varied = (
        scales > 1e-9 * predictions.num_samples
    )  # who always answers the same is correlated with nobody
    correlations = np.where(varied, products / np.where(varied, scales, 1.0), 0.0)
    correlations[peers, np.arange(len(peers))] = np.nan  # each with itself
    return AgreementScores(
        agreement=np.nanquantile(correlations, 2 / 3, axis=1) if teachers > 1 else np.ones(1),
        distance=distances / np.maximum(answered, 1),
        null_std=float(predictions.num_samples**-0.5),
    )
