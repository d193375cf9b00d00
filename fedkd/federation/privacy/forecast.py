"""Estimate noise levels, privacy cost and utility before any budget is spent."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np

from fedkd.errors import BudgetError
from fedkd.federation.privacy.accountant import (
    PrivacyEvent,
    calibrate_noise,
    compute_epsilon,
    compute_unmasked_epsilon,
)
from fedkd.federation.privacy.budget import check_protected, check_unit
from fedkd.federation.privacy.config import PrivacyPolicy, get_mechanism
from fedkd.federation.privacy.guarantee import UNPROTECTED
from fedkd.federation.privacy.keystream import NoiseKey
from fedkd.federation.privacy.ledger import Ledger
from fedkd.federation.privacy.mechanisms.base import Mechanism, require_epsilon
from fedkd.federation.privacy.mechanisms.dp_sgd import DPSGD
from fedkd.federation.privacy.remaining import (
    EXHAUSTED_FRACTION,
    check_unmasked_epsilon,
    describe_remaining,
)

DEFAULT_JOB_FRACTION = 0.5  # of epsilon, which leaves room for about two more such jobs
_MAX_DRAWS = 2_000_000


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


@dataclass(frozen=True)
class Spending:
    """The privacy cost of a job. The epsilons are None if it cannot be forecast.

    Attributes:
        mechanism: The mechanism, with its noise calibrated.
        job_epsilon: The epsilon of the job's new work on its own.
        total_epsilon: The client's epsilon after the job. It is less than the sum over its jobs.
        unmasked_epsilon: The same if all other clients collude with the server. None unless this
            job or an earlier one relies on their noise.
        events: What the job's new work spends.
    """

    mechanism: Mechanism
    job_epsilon: float | None = None
    total_epsilon: float | None = None
    unmasked_epsilon: float | None = None
    events: Sequence[PrivacyEvent] = ()


def plan_spending(
    policy: PrivacyPolicy,
    ledger: Ledger,
    *,
    job_epsilon: float | None,
    num_queries: int,
    num_trainings: int,
    num_classes: int,
    remaining_fraction: float = 1.0,
    num_honest: int = 0,
    pending: Sequence[PrivacyEvent] = (),
) -> Spending:
    """Calibrate a policy's mechanism so that new work fits into the remaining privacy budget.

    Args:
        policy: The client's privacy policy.
        ledger: The client's ledger, with the budget spent so far.
        job_epsilon: The most that the work may cost on its own. If None, noise is calibrated to
            half of the policy's epsilon, so that a failed job can be repeated.
        num_queries: Number of new noisy predictions or statistics.
        num_trainings: Number of new training runs, or 0 if all releases are replayed.
        num_classes: Number of classes.
        remaining_fraction: The part of the job that the new work is, if the job is approved again
            after some of its seeds have run. These count toward ``job_epsilon``.
        num_honest: The most clients among which a secure sum's noise can be divided, or 0 if the
            client adds all of it.
        pending: What seeds that have started can still spend. It counts toward the totals, but is
            not refused here, since the job is partly paid for.

    Raises:
        BudgetError: If the remaining budget or ``job_epsilon`` does not cover the work, if the
            total could exceed ``max_unmasked_epsilon``, or if an earlier release had no DP or
            a unit that does not compose with this one.
    """
    mechanism = get_mechanism(policy)
    spent = compute_epsilon(ledger.events, policy.delta)
    if not (mechanism.spends_per_release or isinstance(mechanism, DPSGD)):
        return Spending(mechanism)
    if num_trainings:
        check_unit(ledger, policy.protected_unit)
    if num_trainings and policy.epsilon is not None:
        check_protected(ledger, policy.epsilon)
    is_void = UNPROTECTED in ledger.units  # No total epsilon holds, whatever the new noise.
    if not num_trainings and is_void:
        return Spending(mechanism, 0.0)
    if not num_trainings:
        return _with_totals(Spending(mechanism, 0.0), (*ledger.events, *pending), policy)

    event = partial(mechanism.planned_event, num_queries, num_classes)
    if shared := policy.shared_mechanism:
        event = partial(shared.total_event, num_queries, num_trainings)
    elif isinstance(mechanism, DPSGD):
        event = partial(mechanism.steps_event, num_trainings=num_trainings)

    def job_event(noise: float) -> PrivacyEvent:
        new = event(noise)
        return replace(new, count=math.ceil(round(new.count / remaining_fraction, 6)))

    noise = 1.0
    exhausted = False
    if not mechanism.is_calibrated:
        budget = require_epsilon(policy.epsilon, mechanism.name)
        exhausted = spent > EXHAUSTED_FRACTION * budget
        if not exhausted:
            share = job_epsilon or DEFAULT_JOB_FRACTION * budget
            noise = max(
                calibrate_noise(event, budget, policy.delta, ledger.events),
                calibrate_noise(job_event, min(share, budget), policy.delta),
            )
    total = compute_epsilon([*ledger.events, event(noise)], policy.delta)
    new = split_event(policy, replace(event(noise), num_honest=num_honest), num_trainings)
    if exhausted or total > (policy.epsilon or total):
        remaining = describe_remaining(ledger.events, new, policy)
        if not exhausted:
            remaining += " Leave the noise level unset, so that it is calibrated."
        raise BudgetError(
            f"$key is $value and {spent:.4g} is spent, which leaves too little for this job.",
            key="epsilon",
            value=policy.epsilon,
            hint=f"{remaining} For more, raise the budget, or run `fedkd deploy refresh DIR "
            "--new-budget` for other people.",
        )
    cost = compute_epsilon([job_event(noise)], policy.delta)
    if job_epsilon is not None and cost > job_epsilon:
        raise BudgetError(
            f"The job's noise level costs epsilon {cost:.4g}, but the job may only spend $value.",
            key="epsilon",
            value=job_epsilon,
            hint="Leave the noise level unset, so that it is calibrated.",
        )
    check_unmasked_epsilon(ledger.events, new, policy)
    job = Spending(mechanism.with_noise(noise), cost, events=new)
    return job if is_void else _with_totals(job, (*ledger.events, *new, *pending), policy)


def split_event(
    policy: PrivacyPolicy, event: PrivacyEvent, num_seeds: int = 1
) -> list[PrivacyEvent]:
    """Separate any teachers from the seeds' statistics, whose noise alone can be shared."""
    shared = policy.shared_mechanism
    if shared is None:
        return [event]
    count = num_seeds * shared.statistics_cost
    return [replace(event, count=count), replace(event, count=event.count - count, num_honest=0)]


def _with_totals(job: Spending, events: Sequence[PrivacyEvent], policy: PrivacyPolicy) -> Spending:
    total = compute_epsilon(events, policy.delta)
    is_shared = any(event.num_honest for event in events)
    unmasked = compute_unmasked_epsilon(events, policy.delta) if is_shared else None
    return replace(job, total_epsilon=total, unmasked_epsilon=unmasked)
