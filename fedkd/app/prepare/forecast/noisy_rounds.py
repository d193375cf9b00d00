"""Explain the number of rounds that share a DP budget, and what they cost a client."""

from fedkd.app.prepare.forecast.cpu_time import seconds_per_record
from fedkd.errors import Notice
from fedkd.federation.plan import BasePlan
from fedkd.federation.releases.steps import ClippedSums, Sums
from fedkd.federation.schedule import Schedule
from fedkd.results.formatting import format_bytes


def describe_num_rounds(
    plan: BasePlan, schedule: Schedule, signal_to_noise: float | None
) -> Notice:
    """Say why there are so many rounds, and how much time and traffic they take.

    Args:
        plan: A plan that ``shares_budget``.
        schedule: Its steps.
        signal_to_noise: The ``Facts.signal_to_noise`` from which they were derived.
    """
    steps = [step for step in schedule if isinstance(step.release, ClippedSums)]
    num_rounds = len({step.round for step in steps})
    if dict(plan.algorithm).get("rounds"):
        reason = "as `algorithm.rounds` says"
    elif signal_to_noise is None:
        reason = "or fewer, once the sites have declared their sizes"
    else:
        reason = (
            f"because the signal-to-noise ratio is {signal_to_noise:,g}: the mean class size over "
            "the noise, but at most a tenth of all samples. `algorithm.rounds` sets another number"
        )
    seconds = 10_000 * sum(map(seconds_per_record, steps))
    value_bytes = 4 if plan.privacy.secure_aggregation else 8
    up = value_bytes * sum(s.release.num_values for s in steps if isinstance(s.release, Sums))
    down = sum(slot.num_bytes for slot in Schedule(tuple(steps)).inputs.values())
    text = (
        f"{num_rounds} rounds, {reason}. Their number does not change ε. In all, a site sends "
        f"about {format_bytes(up)} and receives {format_bytes(down)}, and computes for about "
        f"{seconds:,.1f} CPU seconds per 10,000 of its samples"
    )
    return Notice(text, code="num_rounds", num_rounds=num_rounds, seconds=seconds, bytes=up + down)
