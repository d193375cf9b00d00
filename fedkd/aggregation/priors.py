"""Taking a teacher's prior out of its answers, and what the server reads in place of them.

Teachers that are weak, or that saw few labels, fall back on the label shares of their own rows, and
their average more so. Dividing each teacher's answers by its prior mends that with what the server
has anyway:

    p'_k(c|x) ∝ p_k(c|x) / π_k(c)^e

π_k is the mean answer over the whole transfer set, or the answer to text without content
("contextual calibration", Zhao et al., ICML 2021). This is post-processing of what was released.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedkd.aggregation.blocks import read_teachers, row_blocks
from fedkd.aggregation.means import mixture
from fedkd.aggregation.robust import Conformity, measure_conformity
from fedkd.arrays import Float32Array, Float64Array
from fedkd.protocol.intake import Intake
from fedkd.scenario.targets import Combination

PSEUDO_ROWS = 1.0  # that smooth a prior
LEAST_PSEUDO_ROWS = 0.25  # of a label that a teacher hardly ever answers
ACCEPTED_LOSS = 0.0025  # of expected accuracy
FINEST_STEP = 1 / 32


def combine_as(
    intake: Intake, combination: Combination, conformity: Conformity | None = None
) -> Intake:
    """Return the intake as methods shall read it: without priors, robust, no party too heavy.

    Args:
        intake: all answers on the transfer set, as they came.
        combination: the scenario's ``[targets]``, or a method's own.
        conformity: of these teachers, where it is known already; some rules need it.
    """
    if combination.abstain == "density-ratio":
        assert intake.domain is not None
        # Of mean 1, so that no party counts for more by telling larger ratios.
        intake = replace(intake, trust=intake.domain / intake.domain.mean(axis=1, keepdims=True))
    match combination.robust:
        case "agreement" | "expguard" as rule:
            conformity = conformity or measure_conformity(intake, mean_answers(intake))
            trust = conformity.trust(rule)
            if intake.trust is not None:
                trust = intake.trust * trust[:, None]
            intake = replace(intake, trust=trust)
        case centre:
            intake = replace(intake, robust=centre)
    intake = replace(intake, sizes=limit_shares(intake.sizes, combination.most_share))
    strength = combination.prior_strength
    if combination.prior != "none" and strength:
        priors = intake.bias if combination.prior == "bias" else mean_answers(intake)
        assert priors is not None
        if strength == "tuned":
            strength = tune_strength(intake, priors)
        if strength:
            gains = prior_gains(priors, strength, intake.rows)
            intake = replace(intake, gains=gains, prior_strength=strength)
    return intake


def combine_alike(intake: Intake, combined: Intake) -> Intake | None:
    """Return answers on other texts as ``combined`` reads those on the transfer set.

    None where one of its teachers gave none: what the others say is another ensemble.
    """
    if not set(combined.parties) <= set(intake.parties):
        return None
    order = [intake.parties.index(party) for party in combined.parties]
    trust = combined.trust
    if trust is not None and trust.ndim == 2:  # density ratios times a factor for each teacher
        assert combined.domain is not None and intake.domain is not None
        factors = trust.max(axis=1) / combined.domain.max(axis=1)
        trust = factors[:, None] * intake.domain[order]
    return replace(
        intake,
        parties=combined.parties,
        sizes=combined.sizes,
        bias=combined.bias,
        present=None if intake.present is None else intake.present[order],
        gains=combined.gains,
        trust=trust,
        robust=combined.robust,
    )


def mean_answers(intake: Intake) -> Float64Array:
    """Return each teacher's mean answer over the rows that it answered, (teachers, labels)."""
    sums = np.zeros((len(intake.parties), intake.labels))
    for rows in row_blocks(intake):
        answered = intake.answered(rows)
        for number, probs in enumerate(read_teachers(intake, rows)):
            sums[number] += answered[number] @ probs
    return np.asarray(sums / sums.sum(axis=1, keepdims=True), np.float64)


def prior_gains(priors: Float64Array, strength: float, rows: int) -> Float64Array:
    """Return the factors π^−e of probabilities that take a part of the priors out.

    A prior is smoothed by one row that is spread over all labels. A label with less than one answer
    in all rows is smoothed by as much as it has: what a sure teacher whispers about a label that it
    never learnt is still louder where the label is right.

    Args:
        priors: π, (teachers, labels) or one teacher's (labels,).
        strength: e, from 0 to 1.
        rows: how many answers a prior is the mean of.
    """
    answers = rows * priors
    smoothed = answers + np.clip(answers, LEAST_PSEUDO_ROWS, PSEUDO_ROWS)
    return np.asarray((smoothed / (rows + PSEUDO_ROWS * priors.shape[-1])) ** -strength, np.float64)


def tune_strength(intake: Intake, priors: Float64Array) -> float:
    """Return the largest strength that should cost next to no accuracy, found without labels.

    The favourite labels of the corrected mixture are judged by the teachers themselves, as they
    would answer with one prior, ρ, the mean of all their answers: the mixture of p_k(c|x) ρ(c) /
    π_k(c) says how likely each label is to be right. Rare labels gain most from a strong correction
    and pay for it with frequent ones, so e grows until the expected accuracy is ``ACCEPTED_LOSS``
    below that without correction. Where labels are about equally frequent it grows to 1.

    Args:
        intake: all answers on the transfer set, uncorrected.
        priors: π, (teachers, labels).
    """
    rows = np.arange(intake.rows)
    uncorrected = mixture(intake)
    shared = uncorrected.mean(axis=0, dtype=np.float64)
    full = prior_gains(priors, 1.0, intake.rows)
    judge = mixture(replace(intake, gains=full * shared))

    def expected_accuracy(probs: Float32Array) -> float:
        return float(judge[rows, probs.argmax(axis=1)].mean(dtype=np.float64))

    least = expected_accuracy(uncorrected) - ACCEPTED_LOSS

    def is_safe(strength: float) -> bool:
        gains = prior_gains(priors, strength, intake.rows)
        return expected_accuracy(mixture(replace(intake, gains=gains))) >= least

    if is_safe(1.0):
        return 1.0
    strength, step = 0.0, 0.5
    while step >= FINEST_STEP:
        if is_safe(strength + step):
            strength += step
        step /= 2
    return strength


def limit_shares(sizes: Float64Array, most: float) -> Float64Array:
    """Return the sizes of the parties, (teachers,), cut so that none has a larger share than this.

    What is cut goes to the others in proportion to their sizes. Among so few parties that the limit
    cannot hold, all count alike.
    """
    most = max(most, 1 / len(sizes))
    total = sizes.sum()
    limited = np.zeros(len(sizes), bool)
    shares = sizes / total if total > 0 else np.full(len(sizes), 1 / len(sizes))
    while (shares > most * (1 + 1e-12)).any():
        limited |= shares > most
        rest = 1 - most * limited.sum()
        others = shares[~limited].sum()
        if others <= 0:
            shares = np.where(limited, most, rest / max(1, (~limited).sum()))
            break
        shares = np.where(limited, most, shares * rest / others)
    return np.asarray(shares * total if limited.any() else sizes, np.float64)
