"""What a budget will come to, told before anything is spent: noise, prices, and what is left."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import numpy as np

from fedkd.privacy.accountant import PrivacyEvent, epsilon_rdp, keep_probability
from fedkd.privacy.keystream import NoiseKey
from fedkd.privacy.mechanisms.base import Mechanism

MAX_QUERIES = 10**9
_MAX_DRAWS = 2_000_000


def describe_noise(event: PrivacyEvent) -> str:
    """Return how strong the noise of an event is."""
    if event.name == "randomized-response":
        flipped = 1 - keep_probability(event.noise, event.labels)
        return f"a label is replaced with probability {flipped:.3g}"
    return f"noise multiplier {event.noise:.3g}"


def compute_epsilon(event: PrivacyEvent, delta: float, repeats: int = 1) -> float:
    """Return epsilon at ``delta`` of an event that happens ``repeats`` times."""
    return epsilon_rdp([replace(event, count=event.count * repeats)], delta)


def max_queries_within_budget(
    event: Callable[[int], PrivacyEvent], epsilon: float, delta: float
) -> int:
    """Return how many answers a budget pays for, at most ``MAX_QUERIES``.

    Args:
        event: what a number of answers costs, with the noise that is set.
        epsilon: the budget.
        delta: the δ at which it holds.
    """
    low, high = 0, 1
    while high <= MAX_QUERIES and epsilon_rdp([event(high)], delta) <= epsilon:
        low, high = high, 2 * high
    while high - low > 1:
        middle = (low + high) // 2
        if epsilon_rdp([event(middle)], delta) <= epsilon:
            low = middle
        else:
            high = middle
    return min(low, MAX_QUERIES)


def expected_vote_accuracy(
    mechanism: Mechanism, num_clients: int, num_samples: int, num_classes: int
) -> float:
    """Return how often the mean of all clients names the label that each of them is sure of.

    The mechanism is applied to made-up answers for as many rows as the transfer set has, so that
    nobody pays for it. Teachers that doubt or differ leave less; chance is 1 / ``num_classes``.
    """
    num_samples = max(1, min(num_samples, _MAX_DRAWS // (num_clients * num_classes)))
    truth = np.arange(num_samples) % num_classes
    answers, total = np.eye(num_classes)[truth], np.zeros((num_samples, num_classes))
    for client in range(num_clients):
        total += mechanism.apply(answers, NoiseKey(0, str(client)).stream("forecast", "signal"))
    # Equal sums name nobody: half a chance of the tie would be a guess.
    best = total.max(axis=1, keepdims=True)
    ties = (total == best).sum(axis=1)
    return float(np.mean((total[np.arange(num_samples), truth] == best[:, 0]) / ties))
