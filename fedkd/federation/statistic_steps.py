"""The steps around any algorithm: the job's statistics before it, and the student's evaluation.

A *statistic* is an array that the server sums over the clients, such as the histograms behind a
synthetic transfer set. An algorithm does not declare these steps. :func:`full_schedule` adds them
to its schedule, so that they are approved and checked like any other step.
"""

from dataclasses import replace

from fedkd.federation.privacy.config import PrivacyPolicy
from fedkd.federation.releases import EVALUATION, Statistic
from fedkd.federation.releases.steps import Delivery, StatisticSums
from fedkd.federation.schedule import Schedule
from fedkd.federation.step import Input, Step

FINAL_STUDENT = Input("final_student", 0)
# A client gets the student and its own test metrics even if it may not release them.
LOCAL_EVALUATION = Step(
    "local_evaluation",
    0,
    None,
    Delivery(),
    reveals="only a receipt for the final student, which the client stores and evaluates",
    inputs={"student": FINAL_STUDENT},
    required=False,
    consent=("student_evaluation",),
)


def statistic_step(statistic: Statistic, policy: PrivacyPolicy) -> Step:
    """Return the step that releases a statistic, which has its name and is in round 0."""
    uses_dp = policy.protected_unit is not None
    minimum = policy.min_document_frequency
    step = Step(
        statistic.name,
        0,
        None,
        StatisticSums(statistic),
        reveals=statistic.describe_content(uses_dp=uses_dp, min_document_frequency=minimum),
        consent=("noisy_statistics" if uses_dp else "exact_statistics",),
    )
    if statistic.name != EVALUATION:
        return step
    if not uses_dp:
        warning = "Subtracting two jobs' totals can reveal test labels"
        step = replace(step, reveals=f"{step.reveals}. {warning}")
    local = LOCAL_EVALUATION
    return replace(
        step, inputs=local.inputs, required=False, consent=(*local.consent, "test_metrics")
    )


def full_schedule(
    algorithm: Schedule, policy: PrivacyPolicy, *, evaluates_student: bool
) -> Schedule:
    """Return all that a job may ask of a client, which can still decline some of it.

    Args:
        algorithm: The algorithm's own steps.
        policy: The client's policy for the job, which lists its statistics.
        evaluates_student: Whether clients evaluate the final student.
    """
    statistics = [
        statistic_step(statistic, policy) for statistic in policy.served_statistics.values()
    ]
    before = [step for step in statistics if not step.uses_student]
    evaluation = [LOCAL_EVALUATION, *(step for step in statistics if step.uses_student)]
    return algorithm.between(before, evaluation if evaluates_student else [])
