"""Find the clients that contradict the others, from their validation sums and their clipping.

A student follows most of the data, so its held-out loss is high at a client with swapped or
misaligned labels. But it is also high at an honest client that mostly has hard or rare classes. A
client is therefore compared with the loss that is to be expected for its own mix of classes.

This needs each client's own sums, so nobody is named under secure aggregation or without
validation. It misses a client that is not sampled to validate, has most of the data, has few wrong
labels or reports false losses. With two unequal classes, a swap can look like a client that mostly
has the harder class.
"""

from collections.abc import Iterable, Mapping
from statistics import median_high

import numpy as np
import scipy

from fedkd._utils.arrays import Float64Array, FloatArray
from fedkd.aggregation.anchored_targets import describe_clipping
from fedkd.calibration.validation import MAX_LOSS, SCALES, UNIT_SCALE, ValidationSums
from fedkd.errors import Notice

# A client is named if its loss exceeds the expected one by MIN_EXCESS + CHANCE_EXCESS / √count.
# Two swapped labels exceed that narrowly, and random ones twofold. Honest sites stayed below 0.7 of
# it, except one with barely MIN_SAMPLES.
MIN_EXCESS = 0.35  # in nats per sample. Honest sites differ, however many samples they have.
CHANCE_EXCESS = 2.5  # standard errors, since a sample's log loss varies by about one nat
MIN_SAMPLES = 10  # held out. With fewer, a single sample at MAX_LOSS could name a client.
STRONG_CLIPPING = 1 / 3  # A smaller factor gets a warning. Mild clipping is common in honest runs.
_TINY = 1e-300


def class_losses(logits: FloatArray) -> Float64Array:
    """Estimate a student's mean log loss on each class, assuming that it is calibrated.

    Args:
        logits: Its logits on unlabeled samples, shape (num_samples, num_classes).

    Returns:
        Nats per sample, shape (num_classes,).

    Example:
        >>> class_losses(np.log([[0.9, 0.1]])).round(2).tolist()
        [0.11, 2.3]
    """
    log_probs = scipy.special.log_softmax(logits, axis=1)
    probs = np.exp(log_probs).clip(_TINY)
    return np.asarray(np.average(np.minimum(-log_probs, MAX_LOSS), axis=0, weights=probs))


def expected_losses(sums: Mapping[str, ValidationSums], logits: FloatArray) -> dict[str, float]:
    """Return the loss that each client should have, if its labels follow the others' rule.

    That is the mean of :func:`class_losses` over the client's classes. Queries only resemble real
    samples, so it is corrected by the median error of that estimate at the other clients.

    Args:
        sums: The student's validation sums at two or more clients that hold out samples.
        logits: The student's logits on the queries, shape (num_queries, num_classes).
    """
    by_class = class_losses(SCALES[UNIT_SCALE] * logits)
    estimates = {
        name: float(np.average(by_class, weights=part.observed.clip(_TINY)))
        for name, part in sums.items()
    }
    errors = {name: part.student_loss - estimates[name] for name, part in sums.items()}
    # The higher middle value counts, so that one liar cannot make an honest client look worse.
    return {
        name: max(0.0, estimate + median_high(errors[other] for other in sums if other != name))
        for name, estimate in estimates.items()
    }


def check_misfit(sums: Mapping[str, ValidationSums], logits: FloatArray) -> Notice | None:
    """Return a warning that names the clients at which a student does far worse than expected.

    Args:
        sums: The student's validation sums, by the name of each client that sent them unmasked.
        logits: The student's logits on the queries, shape (num_queries, num_classes).
    """
    counts = {name: part.count.item() for name, part in sums.items()}
    measured = {name: part for name, part in sums.items() if counts[name] >= MIN_SAMPLES}
    if len(measured) < 2:
        return None
    evidence = {}
    for name, expected in expected_losses(measured, logits).items():
        loss = measured[name].student_loss
        if loss - expected > MIN_EXCESS + CHANCE_EXCESS / counts[name] ** 0.5:
            evidence[name] = (
                f"{name} has {loss:.2f} on {counts[name]:.0f} held-out samples, where the other "
                f"sites suggest {expected:.2f} for its mix of classes"
            )
    if not evidence:
        return None
    text = (
        f"The labels of {', '.join(evidence)} may contradict the other sites', because the "
        f"student's log loss there is unusually high: {'; '.join(evidence.values())}. Check that "
        "the labels are coded alike and match their rows. An unusual site may well be honest, "
        "so none was excluded."
    )
    return Notice(text, code="misfit_clients", clients=list(evidence))


def check_clipping(rounds: Iterable[Mapping[str, float]]) -> Notice | None:
    """Return a warning that names the strongly clipped clients, given each round's factors."""
    strong: dict[str, float] = {}
    for factors in rounds:
        strong |= {c: f for c, f in factors.items() if f < strong.get(c, STRONG_CLIPPING)}
    if not strong:
        return None
    text = (
        "Some sites changed the student far more than the others, for their size, so "
        f"their changes were clipped: {describe_clipping(strong)}. Such a site has "
        "unusual data or another kind of teacher, or is dishonest."
    )
    return Notice(text, code="clipped_clients", clients=sorted(strong))
