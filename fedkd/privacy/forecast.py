"""Estimate noise levels, privacy cost and utility before any budget is spent."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable

import numpy as np

from fedkd.errors import BudgetError
from fedkd.privacy.accountant import PrivacyEvent, calibrate_noise, compute_epsilon
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.ledger import Ledger
from fedkd.privacy.mechanisms import get_mechanism
from fedkd.privacy.mechanisms.base import Mechanism, require_epsilon
from fedkd.privacy.mechanisms.dp_sgd import DPSGD
from fedkd.scenario.privacy import PrivacyPolicy

MAX_QUERIES = 10**9
_EXHAUSTED_FRACTION = 0.95  # The rest of a budget would only buy a teacher that is all noise.
_MAX_DRAWS = 2_000_000


def max_queries_within_budget(
    event: Callable[[int], PrivacyEvent], epsilon: float, delta: float
) -> int:
    """Return the largest n, up to ``MAX_QUERIES``, for which ``event(n)`` is (ε, δ)-DP."""
    counts = range(1, MAX_QUERIES + 1)
    return bisect_right(counts, epsilon, key=lambda count: compute_epsilon([event(count)], delta))


def expected_vote_accuracy(
    mechanism: Mechanism, num_clients: int, num_samples: int, num_classes: int
) -> float:
    """Estimate the ensemble's accuracy after noise if every teacher is correct and fully confident.

    The estimate uses synthetic one-hot predictions, so it has no privacy cost. Uncertain or
    disagreeing teachers score lower. Chance level is ``1 / num_classes``.
    """
    num_samples = max(1, min(num_samples, _MAX_DRAWS // (num_clients * num_classes)))
    y_true = np.arange(num_samples) % num_classes
    probs, total = np.eye(num_classes)[y_true], np.zeros((num_samples, num_classes))
    for client in range(num_clients):
        total += mechanism.apply(probs, NoiseKey(0, str(client)).stream("forecast", "signal"))
    # Score ties as a random guess among the tied classes.
    best = total.max(axis=1, keepdims=True)
    ties = (total == best).sum(axis=1)
    return float(np.mean((total[np.arange(num_samples), y_true] == best[:, 0]) / ties))


def plan_spending(
    policy: PrivacyPolicy, ledger: Ledger, *, num_queries: int, num_trainings: int, num_classes: int
) -> tuple[Mechanism, float | None]:
    """Calibrate a policy's mechanism so that new work fits into the remaining privacy budget.

    Returns:
        The mechanism, and the total epsilon after the work, or None if it cannot be forecast.

    Raises:
        BudgetError: If the remaining budget does not cover the work.
    """
    mechanism, spent = get_mechanism(policy), compute_epsilon(ledger.events, policy.delta)
    if not (mechanism.spends_per_release or isinstance(mechanism, DPSGD)):
        return mechanism, None
    if not num_trainings:
        return mechanism, spent

    def event(noise: float) -> PrivacyEvent:
        if isinstance(mechanism, DPSGD):
            return mechanism.steps_event(mechanism.noise_multiplier or noise, num_trainings)
        cost = mechanism.with_noise(noise).event(num_queries, num_classes)
        assert cost is not None
        return cost

    noise, exhausted = 1.0, False
    if mechanism.with_noise(noise).parameters != mechanism.parameters:
        budget = require_epsilon(policy.epsilon, mechanism.name)
        if not (exhausted := spent > _EXHAUSTED_FRACTION * budget):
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
