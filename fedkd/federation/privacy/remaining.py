"""Refuse spending beyond a client's limits, and name the largest ε that would still fit.

ε does not add up linearly, and shared noise has a second limit, so nobody could work that out from
the totals. It follows from the ledger and the policy alone, so the server may learn it.
"""

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from decimal import ROUND_FLOOR, Context

from fedkd.errors import BudgetError
from fedkd.federation.privacy.accountant import (
    PrivacyEvent,
    as_gaussian,
    compute_epsilon,
    compute_unmasked_epsilon,
)
from fedkd.federation.privacy.config import MAX_COORDINATOR_EPSILON, PrivacyPolicy, get_mechanism

EXHAUSTED_FRACTION = 0.95  # The rest of a budget would only buy a teacher that is all noise.
_RELATIVE_TOLERANCE = 1e-9
_NOISE_STEP = 1.0001  # the resolution of the search
_NUM_STEPS = 140_000  # up to about a million times the noise
_ROUND_DOWN = Context(prec=3, rounding=ROUND_FLOOR)


def largest_epsilon(
    spent: Sequence[PrivacyEvent], new: Sequence[PrivacyEvent], policy: PrivacyPolicy
) -> float:
    """Return the most that ``new`` may cost on its own, given enough noise, or 0 if nothing fits.

    The result is rounded down to three digits.

    Args:
        spent: What the client has spent.
        new: What it was asked to spend. It determines how much of the noise is shared.
        policy: Its limits, ``epsilon`` and ``max_unmasked_epsilon``.

    Example:
        >>> first_job = [PrivacyEvent("gaussian", 1.39)]  # ε = 3
        >>> largest_epsilon(first_job, first_job, PrivacyPolicy(epsilon=4))
        2.35
    """
    limit = policy.epsilon or math.inf
    unmasked_limit = policy.max_unmasked_epsilon or math.inf

    def with_more_noise(num_steps: int) -> list[PrivacyEvent]:
        factor = _NOISE_STEP**num_steps
        return [replace(event, noise=factor * event.noise) for event in map(as_gaussian, new)]

    def fits(num_steps: int) -> bool:
        events = [*spent, *with_more_noise(num_steps)]
        return (
            compute_epsilon(events, policy.delta) <= limit
            and compute_unmasked_epsilon(events, policy.delta) <= unmasked_limit
        )

    if compute_epsilon(spent, policy.delta) > EXHAUSTED_FRACTION * limit or not fits(_NUM_STEPS):
        return 0.0
    num_steps = bisect_left(range(_NUM_STEPS), True, key=fits)
    epsilon = compute_epsilon(with_more_noise(num_steps), policy.delta)
    return float(_ROUND_DOWN.create_decimal_from_float(epsilon))


def describe_remaining(
    spent: Sequence[PrivacyEvent], new: Sequence[PrivacyEvent], policy: PrivacyPolicy
) -> str:
    """Name the :func:`largest_epsilon` in a sentence, for the hint of a refusal."""
    epsilon = largest_epsilon(spent, new, policy)
    if not epsilon:
        return "No further job fits, however small its epsilon."
    return f"The largest that still fits is a job with `privacy.epsilon = {epsilon:g}`."


def check_unmasked_epsilon(
    spent: Sequence[PrivacyEvent], new: Sequence[PrivacyEvent], policy: PrivacyPolicy
) -> None:
    """Raise :class:`BudgetError` if collusion could raise epsilon above the policy's limit.

    Args:
        spent: What the client has spent.
        new: What it is about to spend.
        policy: Its policy, with ``max_unmasked_epsilon``.
    """
    limit = policy.max_unmasked_epsilon
    if limit is None:
        return
    worst = compute_unmasked_epsilon([*spent, *new], policy.delta)
    if worst > limit * (1 + _RELATIVE_TOLERANCE):
        sufficient = math.ceil(10 * worst) / 10 if math.isfinite(worst) else worst
        raise BudgetError(
            f"If the other clients collude with the server, the total epsilon would be "
            f"{worst:.4g}, but $key is $value.",
            key="max_unmasked_epsilon",
            value=limit,
            hint=f"{describe_remaining(spent, new, policy)} To trust the others with their share "
            f"of the noise instead, set the limit to {sufficient:g} or more. Without secure "
            "aggregation, each client adds all of its noise.",
        )


def check_coordinator_epsilon(
    spent: Sequence[PrivacyEvent], new: Sequence[PrivacyEvent], own: PrivacyPolicy, delta: float
) -> None:
    """Raise :class:`BudgetError` if the coordinator alone has chosen too large an epsilon.

    DP replaces the safeguards of exact releases: the consent to statistics, the hiding of rare
    values, and equal survivors in all secure sums. Negligible noise must not switch them off.

    Args:
        spent: What the client has spent.
        new: What it is about to spend.
        own: The policy of a deployed client's operator. Its budget or noise level takes precedence.
        delta: The δ of the job.
    """
    mechanism = get_mechanism(own)
    if own.epsilon is not None or (mechanism.unit is not None and mechanism.is_calibrated):
        return
    epsilon = compute_epsilon([*spent, *new], delta)
    if epsilon > MAX_COORDINATOR_EPSILON:
        capped = own.model_copy(update={"epsilon": MAX_COORDINATOR_EPSILON, "delta": delta})
        raise BudgetError(
            f"The job would raise $key to $value, but a client without a budget of its own accepts "
            f"at most {MAX_COORDINATOR_EPSILON:g}.",
            key="epsilon",
            value=round(epsilon, 4),
            code="weak_dp",
            hint=f"{describe_remaining(spent, new, capped)} Otherwise ask for a job without DP, or "
            "set `epsilon` in policy.toml.",
        )
