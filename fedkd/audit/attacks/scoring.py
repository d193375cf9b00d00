"""How well an attack tells members from non-members, with intervals that hold for few rows."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from scipy.optimize import brentq
from scipy.stats import beta, norm, rankdata

from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.seeds import make_rng

CONFIDENCE = 0.95
FPR_LEVELS = {"1pct": 0.01, "0.1pct": 0.001}
# A rate of false positives that rests on fewer rows than this says nothing.
MIN_FALSE_POSITIVES = 10


@dataclass(frozen=True)
class TprAtFpr:
    """A true-positive rate and its 95 % interval, at a false-positive rate of ``fpr`` or less."""

    fpr: float
    tpr: float
    low: float
    high: float


@dataclass(frozen=True)
class AttackResult:
    """How well an attack's scores tell members from non-members.

    Attributes:
        auc: area under the ROC curve; ½ is chance.
        low: lower end of its 95 % interval.
        high: upper end.
        num_members: how many there were.
        num_nonmembers: how many there were.
        tpr: true-positive rates at the levels of :data:`LEVELS`. None where a level is below
            10 / non-members.
        tpr_at_min_fpr: the rate at the smallest level that is not.
        epsilon_lower: lower confidence bound on epsilon at ``delta``.
        epsilon_lower_adjusted: the same at the confidence that many attacks together ask of each.
        delta: the δ of both bounds.
    """

    auc: float
    low: float
    high: float
    num_members: int
    num_nonmembers: int
    tpr: dict[str, TprAtFpr | None]
    tpr_at_min_fpr: TprAtFpr | None
    epsilon_lower: float
    epsilon_lower_adjusted: float
    delta: float

    def to_dict(self) -> dict[str, Any]:
        """Return plain values under stable keys; a level that n is too small for is null."""
        values: dict[str, Any] = {"auc": self.auc, "low": self.low, "high": self.high}
        for name, level in self.tpr.items():
            values[f"tpr_at_{name}"] = None if level is None else level.tpr
            values[f"tpr_at_{name}_low"] = None if level is None else level.low
            values[f"tpr_at_{name}_high"] = None if level is None else level.high
        if self.tpr_at_min_fpr is not None:
            values["tpr_at_min_fpr"] = vars(self.tpr_at_min_fpr)
        values |= {"n": min(self.num_members, self.num_nonmembers), "members": self.num_members}
        values |= {"nonmembers": self.num_nonmembers, "delta": self.delta}
        values |= {"epsilon_lower": self.epsilon_lower}
        return values | {"epsilon_lower_adjusted": self.epsilon_lower_adjusted}


def evaluate_attack(
    members: Float64Array,
    nonmembers: Float64Array,
    *,
    delta: float,
    seed: int,
    num_attacks: int = 1,
) -> AttackResult:
    """Return how well the scores of members stand out from those of non-members.

    Args:
        members: scores (m,), meant to be higher.
        nonmembers: scores (n,).
        delta: the δ at which epsilon is bounded from below.
        seed: decides the halves of :func:`epsilon_lower_bound`.
        num_attacks: how many are made in all. ``epsilon_lower_adjusted`` holds for all of them together with
            95 % (Bonferroni).

    Raises:
        ValueError: one side has no rows, or a score is not finite.
    """
    if not len(members) or not len(nonmembers):
        raise ValueError("Expected members and non-members, at least one of each")
    if not (np.isfinite(members).all() and np.isfinite(nonmembers).all()):
        raise ValueError("Expected finite scores")
    area = auc(members, nonmembers)
    low, high = auc_interval(area, len(members), len(nonmembers))
    floor = MIN_FALSE_POSITIVES / len(nonmembers)
    return AttackResult(
        auc=area,
        low=low,
        high=high,
        num_members=len(members),
        num_nonmembers=len(nonmembers),
        tpr={
            name: tpr_at_fpr(members, nonmembers, fpr) if fpr >= floor else None
            for name, fpr in FPR_LEVELS.items()
        },
        tpr_at_min_fpr=tpr_at_fpr(members, nonmembers, floor) if floor < 1 else None,
        epsilon_lower=epsilon_lower_bound(members, nonmembers, delta=delta, seed=seed),
        epsilon_lower_adjusted=epsilon_lower_bound(
            members,
            nonmembers,
            delta=delta,
            seed=seed,
            confidence=1 - (1 - CONFIDENCE) / num_attacks,
        ),
        delta=delta,
    )


def auc(members: Float64Array, nonmembers: Float64Array) -> float:
    """Return P(member scores higher) + ½ P(both score alike)."""
    ranks = rankdata(np.concatenate([members, nonmembers]))
    m, n = len(members), len(nonmembers)
    return float((ranks[:m].sum() - m * (m + 1) / 2) / (m * n))


def auc_interval(area: float, num_members: int, num_nonmembers: int) -> tuple[float, float]:
    """Return the 95 % interval of an AUC (Newcombe, Statistics in Medicine 2006, method 5).

    It inverts the Hanley–McNeil variance at the bound itself, so that it does not shrink to a
    point where an attack is perfect.
    """
    z = float(norm.ppf((1 + CONFIDENCE) / 2))
    extra = (num_members + num_nonmembers) / 2 - 1

    def off(bound: float) -> float:
        spread = bound * (1 - bound) / (num_members * num_nonmembers)
        spread *= 1 + extra * ((1 - bound) / (2 - bound) + bound / (1 + bound))
        return (area - bound) ** 2 - z * z * spread

    low = 0.0 if area <= 0 else float(brentq(off, 0.0, min(area, 1 - 1e-12)))
    high = 1.0 if area >= 1 else float(brentq(off, max(area, 1e-12), 1.0))
    return low, high


def clopper_pearson(
    successes: Int64Array | int, trials: int, confidence: float = CONFIDENCE
) -> tuple[Float64Array, Float64Array]:
    """Return the exact two-sided interval of a share (Clopper & Pearson 1934), (k,) and (k,)."""
    count = np.atleast_1d(np.asarray(successes, np.float64))
    tail = (1 - confidence) / 2
    low = np.where(count > 0, beta.ppf(tail, np.maximum(count, 1), trials - count + 1), 0.0)
    missed = np.maximum(trials - count, 1)
    high = np.where(count < trials, beta.ppf(1 - tail, count + 1, missed), 1.0)
    return low, high


def tpr_at_fpr(members: Float64Array, nonmembers: Float64Array, fpr: float) -> TprAtFpr:
    """Return the share of members above the lowest threshold that lets through ``fpr``."""
    allowed = min(math.floor(fpr * len(nonmembers) + 1e-9), len(nonmembers) - 1)
    threshold = np.sort(nonmembers)[::-1][allowed]
    hits = int((members > threshold).sum())
    low, high = clopper_pearson(hits, len(members))
    return TprAtFpr(fpr, hits / len(members), float(low[0]), float(high[0]))


def epsilon_lower_bound(
    members: Float64Array,
    nonmembers: Float64Array,
    *,
    delta: float,
    seed: int,
    confidence: float = CONFIDENCE,
) -> float:
    """Return a lower confidence bound on epsilon that any (ε, δ) promise to these rows must exceed.

    Under (ε, δ) differential privacy TPR ≤ e^ε FPR + δ and TNR ≤ e^ε FNR + δ, so the bound is
    ln((TPR − δ)/FPR) of the better of the two, with Clopper–Pearson ends (Jagielski et al.,
    NeurIPS 2020). The threshold is chosen on one half of the rows and the bound taken on the
    other. It treats rows as independent trials though one model was trained on all of them.

    Args:
        members: scores (m,), meant to be higher.
        nonmembers: scores (n,).
        delta: the δ of the promise.
        seed: draws the halves.
        confidence: how surely the bound holds.
    """
    draw = make_rng(seed, "", 0, "halves of the epsilon bound")
    inside, outside = draw.permutation(members), draw.permutation(nonmembers)
    first, second = len(inside) // 2, len(outside) // 2
    if min(first, second) < 1:
        return 0.0
    cuts = np.unique(np.concatenate([inside[:first], outside[:second]]))
    bounds = _bounds(inside[:first], outside[:second], cuts, delta, confidence)
    side, place = divmod(int(bounds.argmax()), len(cuts))
    threshold = cuts[place : place + 1]
    bound = _bounds(inside[first:], outside[second:], threshold, delta, confidence)[side, 0]
    return max(0.0, float(bound))


def _bounds(
    members: Float64Array,
    nonmembers: Float64Array,
    cuts: Float64Array,
    delta: float,
    confidence: float,
) -> Float64Array:
    """Return the bounds (2, cuts): from those above a cut, and from those at or below it."""
    m, n = len(members), len(nonmembers)
    above = m - np.searchsorted(np.sort(members), cuts, side="right")
    wrong = n - np.searchsorted(np.sort(nonmembers), cuts, side="right")
    # Each end of a two-sided 95 % interval is missed 2.5 % of the time: 5 % for the two used.
    tpr_low, _ = clopper_pearson(above, m, confidence)
    _, fpr_high = clopper_pearson(wrong, n, confidence)
    with np.errstate(divide="ignore", invalid="ignore"):
        up = np.log(np.maximum(tpr_low - delta, 0)) - np.log(fpr_high)
        down = np.log(np.maximum(1 - fpr_high - delta, 0)) - np.log(1 - tpr_low)
    bounds = np.stack([up, down])
    return np.where(np.isnan(bounds), -np.inf, bounds)
