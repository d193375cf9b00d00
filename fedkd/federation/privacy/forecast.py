"""Estimate noise levels, privacy cost and utility before any budget is spent."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import partial

import numpy as np

from fedkd.errors import BudgetError, Notice
from fedkd.federation.privacy.accountant import calibrate_noise, compute_epsilon
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.ledger import Ledger
from fedkd.federation.privacy.mechanisms.base import Mechanism, require_epsilon
from fedkd.federation.privacy.mechanisms.dp_sgd import DPSGD
from fedkd.federation.privacy.secure_aggregation.terms import plan_tolerance
from fedkd.generators.prototypes import signal_to_noise

MIN_SNR = 5.0  # Below this, many-class students lose about half of their accuracy.
_EXHAUSTED_FRACTION = 0.95  # The rest of a budget would only buy a teacher that is all noise.
_MAX_DRAWS = 2_000_000


def describe_signal(
    policy: PrivacyPolicy, noise: float, sizes: Sequence[int], num_classes: int, *, shared: bool
) -> Notice:
    """Forecast the signal-to-noise ratio and, if it is too low, the data that would suffice.

    Args:
        policy: The policy, which sets the privacy unit and the tolerated collusion.
        noise: Noise multiplier of one client's whole training or release.
        sizes: Public training set size of each client.
        num_classes: Number of classes.
        shared: Whether the clients share the noise under secure aggregation.
    """
    count = len(sizes)
    size = sum(sizes) / len(sizes)
    unit = get_mechanism(policy).unit

    def snr(count: int, size: float) -> float:
        num_honest = plan_tolerance(policy, count).num_honest if shared else 1
        total = noise * (count / num_honest) ** 0.5
        clients = count if unit == "client" else None
        return signal_to_noise(count * size, num_classes, total, clients)

    ratio = snr(count, size)
    text = f"The DP signal-to-noise ratio per class is {ratio:.1f}"
    if ratio >= MIN_SNR:
        return Notice(f"{text} (at least {MIN_SNR:g} is useful).", code="signal", snr=ratio)
    candidates = range(10**12)
    clients = bisect_left(candidates, MIN_SNR, lo=count, key=lambda n: snr(n, size))
    samples = bisect_left(candidates, MIN_SNR, lo=1, key=lambda n: snr(count, n))
    text += f", so noise will dominate. A ratio of {MIN_SNR:g} needs about {clients:,} such clients"
    if samples in candidates:  # Client-level DP caps what more samples can add.
        text += f", {samples:,} samples per client (now {size:,.0f})"
    text += " or a larger epsilon."
    if not shared:
        text += " Class prototypes with `privacy.secure_aggregation` need less noise."
    return Notice(text, code="low_signal", snr=ratio, num_clients=clients, num_samples=samples)


def expected_vote_accuracy(
    mechanism: Mechanism, num_clients: int, num_samples: int, num_classes: int
) -> float:
    """Estimate the ensemble's accuracy after noise if every teacher is correct and fully confident.

    The estimate uses synthetic one-hot predictions, so it has no privacy cost. Uncertain or
    disagreeing teachers score lower. Chance level is ``1 / num_classes``.

    Args:
        mechanism: A calibrated mechanism that perturbs predictions.
        num_clients: Number of teachers in the ensemble.
        num_samples: Number of predictions to simulate.
        num_classes: Number of classes.
    """
    num_samples = max(1, min(num_samples, _MAX_DRAWS // (num_clients * num_classes)))
    y_true = np.arange(num_samples) % num_classes
    probs = np.eye(num_classes)[y_true]
    total = np.zeros((num_samples, num_classes))
    for client in range(num_clients):
        total += mechanism.apply(probs, NoiseKey(0, str(client)).stream("forecast", "signal"))
    return float(np.mean(total.argmax(axis=1) == y_true))  # Balanced labels make ties fair.


def plan_spending(
    policy: PrivacyPolicy, ledger: Ledger, *, num_queries: int, num_trainings: int, num_classes: int
) -> tuple[Mechanism, float | None]:
    """Calibrate a policy's mechanism so that new work fits into the remaining privacy budget.

    Args:
        policy: The client's privacy policy.
        ledger: The client's ledger, with the budget spent so far.
        num_queries: Number of new noisy predictions or statistics.
        num_trainings: Number of new training runs, or 0 if all releases are replayed.
        num_classes: Number of classes.

    Returns:
        The mechanism, and the total epsilon after the work, or None if it cannot be forecast.

    Raises:
        BudgetError: If the remaining budget does not cover the work.
    """
    mechanism = get_mechanism(policy)
    spent = compute_epsilon(ledger.events, policy.delta)
    if not (mechanism.spends_per_release or isinstance(mechanism, DPSGD)):
        return mechanism, None
    if not num_trainings:
        return mechanism, spent

    event = partial(mechanism.planned_event, num_queries, num_classes)
    if isinstance(mechanism, DPSGD):
        event = partial(mechanism.steps_event, num_trainings=num_trainings)
    noise = 1.0
    exhausted = False
    if not mechanism.is_calibrated:
        budget = require_epsilon(policy.epsilon, mechanism.name)
        exhausted = spent > _EXHAUSTED_FRACTION * budget
        if not exhausted:
            noise = calibrate_noise(event, budget, policy.delta, ledger.events)
    total = compute_epsilon([*ledger.events, event(noise)], policy.delta)
    if exhausted or total > (policy.epsilon or total):
        raise BudgetError(
            f"$key is $value and {spent:.4g} is spent, which leaves too little for a new teacher.",
            key="epsilon",
            value=policy.epsilon,
            hint="Raise it, or run `fedkd deploy new-budget` if all of the data is new.",
        )
    return mechanism.with_noise(noise), total
