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

from fedkd._utils.arrays import Float32Array, Float64Array
from fedkd.aggregation.chunks import chunk_slices, read_teachers
from fedkd.aggregation.means import mixture
from fedkd.aggregation.robust import AgreementScores, compute_agreement_scores
from fedkd.protocol.predictions import TeacherPredictions
from fedkd.scenario.aggregation import AggregationConfig

PSEUDO_COUNT = 1.0  # that smooth a prior
MIN_PSEUDO_COUNT = 0.25  # of a label that a teacher hardly ever answers
MAX_ACCURACY_DROP = 0.0025  # of expected accuracy
MIN_STRENGTH_STEP = 1 / 32


def apply_aggregation_config(
    predictions: TeacherPredictions,
    aggregation: AggregationConfig,
    agreement_scores: AgreementScores | None = None,
) -> TeacherPredictions:
    """Return the intake as methods shall read it: without priors, robust, no client too heavy.

    Args:
        predictions: all answers on the transfer set, as they came.
        aggregation: the scenario's ``[aggregation]``, or a method's own.
        agreement_scores: of these teachers, where it is known already; some rules need it.
    """
    if aggregation.abstain == "density-ratio":
        assert predictions.density_ratios is not None
        # Of mean 1, so that no client counts for more by telling larger ratios.
        predictions = replace(
            predictions,
            trust_weights=predictions.density_ratios
            / predictions.density_ratios.mean(axis=1, keepdims=True),
        )
    match aggregation.robust:
        case "agreement" | "expguard" as rule:
            agreement_scores = agreement_scores or compute_agreement_scores(
                predictions, mean_predictions(predictions)
            )
            trust = agreement_scores.trust_weights(rule)
            if predictions.trust_weights is not None:
                trust = predictions.trust_weights * trust[:, None]
            predictions = replace(predictions, trust_weights=trust)
        case center:
            predictions = replace(predictions, robust=center)
    predictions = replace(
        predictions,
        client_sizes=cap_client_sizes(predictions.client_sizes, aggregation.max_client_weight),
    )
    strength = aggregation.prior_strength
    if aggregation.prior_correction != "none" and strength:
        priors = (
            predictions.bias
            if aggregation.prior_correction == "bias"
            else mean_predictions(predictions)
        )
        assert priors is not None
        if strength == "tuned":
            strength = tune_prior_strength(predictions, priors)
        if strength:
            gains = prior_correction_factors(priors, strength, predictions.num_samples)
            predictions = replace(predictions, prior_factors=gains, prior_strength=strength)
    return predictions


def apply_same_aggregation(
    predictions: TeacherPredictions, reference: TeacherPredictions
) -> TeacherPredictions | None:
    """Return answers on other texts as ``reference`` reads those on the transfer set.

    None where one of its teachers gave none: what the others say is another ensemble.
    """
    if not set(reference.clients) <= set(predictions.clients):
        return None
    order = [predictions.clients.index(client) for client in reference.clients]
    trust = reference.trust_weights
    if trust is not None and trust.ndim == 2:  # density ratios times a factor for each teacher
        assert reference.density_ratios is not None and predictions.density_ratios is not None
        factors = trust.max(axis=1) / reference.density_ratios.max(axis=1)
        trust = factors[:, None] * predictions.density_ratios[order]
    return replace(
        predictions,
        clients=reference.clients,
        client_sizes=reference.client_sizes,
        bias=reference.bias,
        mask=None if predictions.mask is None else predictions.mask[order],
        prior_factors=reference.prior_factors,
        trust_weights=trust,
        robust=reference.robust,
    )


def mean_predictions(predictions: TeacherPredictions) -> Float64Array:
    """Return each teacher's mean answer over the rows that it answered, (teachers, labels)."""
    sums = np.zeros((len(predictions.clients), predictions.num_classes))
    for rows in chunk_slices(predictions):
        answered = predictions.read_mask(rows)
        for number, probs in enumerate(read_teachers(predictions, rows)):
            sums[number] += answered[number] @ probs
    return np.asarray(sums / sums.sum(axis=1, keepdims=True), np.float64)


def prior_correction_factors(
    priors: Float64Array, strength: float, num_samples: int
) -> Float64Array:
    """Return the factors π^−e of probabilities that take a part of the priors out.

    A prior is smoothed by one row that is spread over all labels. A label with less than one answer
    in all rows is smoothed by as much as it has: what a sure teacher whispers about a label that it
    never learned is still louder where the label is right.

    Args:
        priors: π, (teachers, labels) or one teacher's (labels,).
        strength: e, from 0 to 1.
        num_samples: how many answers a prior is the mean of.
    """
    answers = num_samples * priors
    smoothed = answers + np.clip(answers, MIN_PSEUDO_COUNT, PSEUDO_COUNT)
    return np.asarray(
        (smoothed / (num_samples + PSEUDO_COUNT * priors.shape[-1])) ** -strength, np.float64
    )


def tune_prior_strength(predictions: TeacherPredictions, priors: Float64Array) -> float:
    """Return the largest strength that should cost next to no accuracy, found without labels.

    The favourite labels of the corrected mixture are judged by the teachers themselves, as they
    would answer with one prior, ρ, the mean of all their answers: the mixture of p_k(c|x) ρ(c) /
    π_k(c) says how likely each label is to be right. Rare labels gain most from a strong correction
    and pay for it with frequent ones, so e grows until the expected accuracy is ``MAX_ACCURACY_DROP``
    below that without correction. Where labels are about equally frequent it grows to 1.

    Args:
        predictions: all answers on the transfer set, uncorrected.
        priors: π, (teachers, labels).
    """
    rows = np.arange(predictions.num_samples)
    uncorrected = mixture(predictions)
    shared = uncorrected.mean(axis=0, dtype=np.float64)
    full = prior_correction_factors(priors, 1.0, predictions.num_samples)
    judge = mixture(replace(predictions, prior_factors=full * shared))

    def expected_accuracy(probs: Float32Array) -> float:
        return float(judge[rows, probs.argmax(axis=1)].mean(dtype=np.float64))

    least = expected_accuracy(uncorrected) - MAX_ACCURACY_DROP

    def is_safe(strength: float) -> bool:
        gains = prior_correction_factors(priors, strength, predictions.num_samples)
        return expected_accuracy(mixture(replace(predictions, prior_factors=gains))) >= least

    if is_safe(1.0):
        return 1.0
    strength, step = 0.0, 0.5
    while step >= MIN_STRENGTH_STEP:
        if is_safe(strength + step):
            strength += step
        step /= 2
    return strength


def cap_client_sizes(sizes: Float64Array, max_weight: float) -> Float64Array:
    """Return the sizes of the clients, (teachers,), cut so that none has a larger share than this.

    What is cut goes to the others in proportion to their sizes. Among so few clients that the limit
    cannot hold, all count alike.
    """
    max_weight = max(max_weight, 1 / len(sizes))
    total = sizes.sum()
    limited = np.zeros(len(sizes), bool)
    shares = sizes / total if total > 0 else np.full(len(sizes), 1 / len(sizes))
    while (shares > max_weight * (1 + 1e-12)).any():
        limited |= shares > max_weight
        rest = 1 - max_weight * limited.sum()
        others = shares[~limited].sum()
        if others <= 0:
            shares = np.where(limited, max_weight, rest / max(1, (~limited).sum()))
            break
        shares = np.where(limited, max_weight, shares * rest / others)
    return np.asarray(shares * total if limited.any() else sizes, np.float64)
