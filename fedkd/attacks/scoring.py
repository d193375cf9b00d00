"""Metrics for membership inference attacks, with small-sample confidence intervals.

Intervals are 95% confidence intervals: Newcombe for AUC and Clopper–Pearson for rates. The bound on
ε selects its threshold on half of the challenge set and is evaluated on the other half. It treats
samples as independent, although one model was trained on all of them.
"""

import math
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
from scipy.optimize import brentq
from scipy.stats import beta, binom, norm, rankdata
from sklearn.metrics import roc_curve

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import make_rng
from fedkd.errors import ArgumentError

CONFIDENCE = 0.95
FPR_LEVELS = {"1pct": 0.01, "0.1pct": 0.001}
# With fewer, even the highest non-member's score may be too low a threshold (the rule of three).
MIN_FALSE_POSITIVES = 3


@dataclass(frozen=True)
class TprAtFpr:
    """True-positive rate and its 95% confidence interval at a false-positive rate up to ``fpr``."""

    fpr: float
    tpr: float
    low: float
    high: float


@dataclass(frozen=True)
class AttackResult:
    """Metrics of one membership inference attack.

    Attributes:
        auc: Area under the ROC curve; 0.5 is chance.
        low: Lower end of the AUC's 95% confidence interval.
        high: Upper end of that interval.
        tpr: True-positive rates at :data:`FPR_LEVELS`, or None below the smallest measurable
            false-positive rate, 3 / ``num_nonmembers``.
        tpr_at_min_fpr: True-positive rate at that smallest false-positive rate.
        roc: Logarithmically spaced false-positive rates, and the true-positive rate at each.
        epsilon_lower: Lower confidence bound on epsilon at ``delta``.
        epsilon_lower_adjusted: The same bound, Bonferroni-corrected for the number of attacks.
    """

    auc: float
    low: float
    high: float
    num_members: int
    num_nonmembers: int
    tpr: dict[str, TprAtFpr | None]
    tpr_at_min_fpr: TprAtFpr | None
    roc: tuple[list[float], list[float]]
    epsilon_lower: float
    epsilon_lower_adjusted: float
    delta: float

    def to_dict(self) -> dict[str, Any]:
        """Return the attack's metrics as a JSON-ready dict, with None for unmeasurable TPRs."""
        values: dict[str, Any] = {"auc": self.auc, "low": self.low, "high": self.high}
        for name, level in self.tpr.items():
            values[f"tpr_at_{name}"] = None if level is None else level.tpr
            values[f"tpr_at_{name}_low"] = None if level is None else level.low
            values[f"tpr_at_{name}_high"] = None if level is None else level.high
        if self.tpr_at_min_fpr is not None:
            values["tpr_at_min_fpr"] = vars(self.tpr_at_min_fpr)
        values |= {"n": min(self.num_members, self.num_nonmembers), "members": self.num_members}
        values |= {"nonmembers": self.num_nonmembers, "delta": self.delta}
        values |= {"epsilon_lower": self.epsilon_lower, "roc": self.roc}
        return values | {"epsilon_lower_adjusted": self.epsilon_lower_adjusted}


def evaluate_attack(
    members: Float64Array,
    nonmembers: Float64Array,
    *,
    delta: float,
    seed: int,
    num_attacks: int = 1,
) -> AttackResult:
    """Compute the AUC, true-positive rates and epsilon lower bounds of a membership attack.

    Args:
        members: Attack scores of training samples, shape (num_members,).
        nonmembers: Attack scores of other samples, shape (num_nonmembers,).
        delta: The δ at which epsilon is bounded.
        seed: Seed for the split in :func:`epsilon_lower_bound`.
        num_attacks: Total number of attacks, for the Bonferroni correction.

    Raises:
        ValueError: If either set is empty or a score is not finite.
    """
    if not len(members) or not len(nonmembers):
        raise ArgumentError("At least one member and one non-member are needed.", code="no_samples")
    if not (np.isfinite(members).all() and np.isfinite(nonmembers).all()):
        raise ArgumentError("Attack scores must be finite.", code="non_finite_scores")
    area = auc(members, nonmembers)
    low, high = auc_interval(area, len(members), len(nonmembers))
    min_fpr = MIN_FALSE_POSITIVES / len(nonmembers)
    is_member = np.arange(len(members) + len(nonmembers)) < len(members)
    fprs, tprs, _ = roc_curve(is_member, np.concatenate([members, nonmembers]))
    grid = np.geomspace(1 / len(nonmembers), 1, 30)
    bound = partial(epsilon_lower_bound, members, nonmembers, delta=delta, seed=seed)
    return AttackResult(
        auc=area,
        low=low,
        high=high,
        num_members=len(members),
        num_nonmembers=len(nonmembers),
        tpr={
            name: tpr_at_fpr(members, nonmembers, fpr) if fpr >= min_fpr else None
            for name, fpr in FPR_LEVELS.items()
        },
        tpr_at_min_fpr=tpr_at_fpr(members, nonmembers, min_fpr) if min_fpr < 1 else None,
        roc=(grid.tolist(), np.interp(grid, fprs, tprs).tolist()),
        epsilon_lower=bound(confidence=CONFIDENCE),
        epsilon_lower_adjusted=bound(confidence=1 - (1 - CONFIDENCE) / num_attacks),
        delta=delta,
    )


def auc(members: Float64Array, nonmembers: Float64Array) -> float:
    """Return the ROC AUC: P(a member outscores a non-member) + ½ P(tie).

    Args:
        members: Attack scores of training samples, shape (num_members,).
        nonmembers: Attack scores of other samples, shape (num_nonmembers,).
    """
    ranks = rankdata(np.concatenate([members, nonmembers]))
    m, n = len(members), len(nonmembers)
    return float((ranks[:m].sum() - m * (m + 1) / 2) / (m * n))


def auc_interval(area: float, num_members: int, num_nonmembers: int) -> tuple[float, float]:
    """Return the 95% interval of an AUC (Newcombe, Statistics in Medicine 2006, method 5).

    The Hanley–McNeil variance is evaluated at each bound, so the interval does not collapse to a
    point for a perfect attack.
    """
    z = float(norm.ppf((1 + CONFIDENCE) / 2))
    extra = (num_members + num_nonmembers) / 2 - 1

    def residual(bound: float) -> float:
        variance = bound * (1 - bound) / (num_members * num_nonmembers)
        variance *= 1 + extra * ((1 - bound) / (2 - bound) + bound / (1 + bound))
        return (area - bound) ** 2 - z * z * variance

    low = 0.0 if area <= 0 else float(brentq(residual, 0.0, min(area, 1 - 1e-12)))
    high = 1.0 if area >= 1 else float(brentq(residual, max(area, 1e-12), 1.0))
    return low, high


def clopper_pearson(
    successes: Int64Array | int, trials: int, confidence: float = CONFIDENCE
) -> tuple[Float64Array, Float64Array]:
    """Return the exact two-sided binomial confidence interval (Clopper and Pearson, 1934).

    Args:
        successes: Numbers of successes, shape (num_counts,), or a single number.
        trials: Number of trials behind each count.
        confidence: Confidence level of the interval.

    Returns:
        The lower and the upper bounds on the success probability, each of shape (num_counts,).
    """
    count = np.atleast_1d(np.asarray(successes, np.float64))
    tail = (1 - confidence) / 2
    low = np.where(count > 0, beta.ppf(tail, np.maximum(count, 1), trials - count + 1), 0.0)
    missed = np.maximum(trials - count, 1)
    high = np.where(count < trials, beta.ppf(1 - tail, count + 1, missed), 1.0)
    return low, high


def tpr_at_fpr(members: Float64Array, nonmembers: Float64Array, fpr: float) -> TprAtFpr:
    """Return the highest true-positive rate whose false-positive rate is at most ``fpr``.

    The threshold is itself estimated from a few false positives. Each end of the Clopper–Pearson
    interval therefore uses the order statistic that bounds the true threshold on its side.

    Args:
        members: Attack scores of training samples, shape (num_members,).
        nonmembers: Attack scores of other samples, shape (num_nonmembers,).
        fpr: Largest allowed false-positive rate, from 0 to 1.
    """
    count = len(nonmembers)
    allowed = math.floor(fpr * count + 1e-9)
    fewest, most = (int(binom.ppf(q, count, fpr)) for q in (1 - CONFIDENCE, CONFIDENCE))
    ranks = np.clip([allowed, min(fewest - 1, allowed), max(most, allowed)], 0, count - 1)
    thresholds = np.sort(nonmembers)[::-1][ranks]
    hits = (members[:, None] > thresholds).sum(axis=0)
    low, high = clopper_pearson(hits, len(members))
    return TprAtFpr(fpr, int(hits[0]) / len(members), float(low[1]), float(high[2]))


def epsilon_lower_bound(
    members: Float64Array,
    nonmembers: Float64Array,
    *,
    delta: float,
    seed: int,
    confidence: float = CONFIDENCE,
) -> float:
    """Return an empirical lower confidence bound on the differential privacy parameter epsilon.

    (ε, δ)-DP implies TPR ≤ e^ε FPR + δ and TNR ≤ e^ε FNR + δ. The stronger inequality is solved
    for ε with Clopper–Pearson bounds on the rates (Jagielski et al., NeurIPS 2020). The threshold
    is selected on half of the samples and evaluated on the other half. Samples are treated as
    independent trials, although they share one trained model.

    Args:
        members: Attack scores of training samples, shape (num_members,).
        nonmembers: Attack scores of other samples, shape (num_nonmembers,).
        delta: The δ of the privacy guarantee.
        seed: Seed for the split into halves.
        confidence: Confidence level of the bound.
    """
    rng = make_rng(seed, "", 0, "halves of the epsilon bound")
    in_scores, out_scores = rng.permutation(members), rng.permutation(nonmembers)
    m, n = len(in_scores) // 2, len(out_scores) // 2
    if min(m, n) < 1:
        return 0.0
    thresholds = np.unique(np.concatenate([in_scores[:m], out_scores[:n]]))
    bounds = _bounds(in_scores[:m], out_scores[:n], thresholds, delta, confidence)
    side, index = divmod(int(bounds.argmax()), len(thresholds))
    threshold = thresholds[index : index + 1]
    bound = _bounds(in_scores[m:], out_scores[n:], threshold, delta, confidence)[side, 0]
    return max(0.0, float(bound))


def _bounds(
    members: Float64Array,
    nonmembers: Float64Array,
    thresholds: Float64Array,
    delta: float,
    confidence: float,
) -> Float64Array:
    """Return the epsilon bounds from TPR/FPR and from TNR/FNR, shape (2, num_thresholds)."""
    m, n = len(members), len(nonmembers)
    true_positives = m - np.searchsorted(np.sort(members), thresholds, side="right")
    false_positives = n - np.searchsorted(np.sort(nonmembers), thresholds, side="right")
    # Only one end of each two-sided interval is used, so both hold jointly at `confidence`.
    tpr_low, _ = clopper_pearson(true_positives, m, confidence)
    _, fpr_high = clopper_pearson(false_positives, n, confidence)
    with np.errstate(divide="ignore", invalid="ignore"):
        up = np.log(np.maximum(tpr_low - delta, 0)) - np.log(fpr_high)
        down = np.log(np.maximum(1 - fpr_high - delta, 0)) - np.log(1 - tpr_low)
    bounds = np.stack([up, down])
    return np.where(np.isnan(bounds), -np.inf, bounds)
