"""Tell the operator what a job could reveal together with the client's other jobs."""

from collections.abc import Collection, Iterator

from fedkd.app.deploy.approval.job_plan import JobPlan
from fedkd.data.samples import format_truncated
from fedkd.errors import Notice, PolicyError
from fedkd.federation.agreement import approved_runs
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.privacy.guarantee import UNPROTECTED
from fedkd.federation.privacy.history import JobRecord, JobScope, refuse_combination


def job_scope(plan: JobPlan, *, automatic: bool) -> JobScope:
    """Return the ledger's record of what an approval covers. Call this before ``plan.write``.

    Raises:
        PolicyError: If the approval is ``automatic``, but the job could be combined with one that
            the client has answered. That includes itself, since its pinned state may be deleted.
            Several seeds are as many jobs.
    """
    history = open_budget(plan.state, "").ledger.history
    has_dp = _has_dp(plan)
    if automatic:
        refuse_combination(history.combinable(history.answered, has_dp=has_dp))
    if automatic and len(plan.seeds) > 1 and not has_dp:
        raise PolicyError(
            "Without DP, each of the $key $value is another release of the same data.",
            key="seeds",
            value=list(plan.job.public),
            hint="Run `fedkd deploy review DIR JOB`, and then `approve`.",
        )
    scope = JobScope(
        has_dp=has_dp,
        secure=plan.seeds[0].config.secure_aggregation,
        clients=sorted(plan.job.clients),
        data_version=plan.version.number,
        combined_with=[] if automatic else _combinable_jobs(plan),
    )
    if plan.shares_noise:
        scope["shares_noise"] = True
    return scope


def describe_combinations(plan: JobPlan) -> Iterator[str]:
    """Warn of each job that could be subtracted from this one, and name whom that would expose."""
    history = open_budget(plan.state, "").ledger.history
    for job in _combinable_jobs(plan):
        record = history.record(job)
        state = "has answered" if job in history.answered else "has approved"
        text = f"This client {state} job {job} on the same data, and no epsilon covers both jobs."
        yield Notice(text, code="combinable_job", job=job)
        yield _describe_own_risk(plan, record)
        yield from _describe_peers(plan, job, record)
        if plan.shares_noise or record.shares_noise:
            text = (
                "  In at least one of the two, the clients share the noise in their statistics. "
                "That protects one sum only: the difference of the two jobs can show one client's "
                "counts with less noise than it would add alone, most of all if it is small. Each "
                "such job also has new noise, so averaging several jobs removes much of it."
            )
            yield Notice(text, code="exposed_shares", job=job)
    if plan.seeds[0].config.secure_aggregation and not _has_dp(plan):
        text = (
            "Without DP, the sum hides this client only if the others use their data in no other "
            "job, before or after. Only their operators can approve one, so ask them."
        )
        yield Notice(text, code="relies_on_peers")


def _has_dp(plan: JobPlan) -> bool:
    """Return whether an epsilon covers the job, even if its sums are subtracted from others.

    A client's own DP does not suffice in a secure sum: a later job could replay its noisy term, and
    leave a peer's exact one.
    """
    is_void = UNPROTECTED in open_budget(plan.state, "").ledger.units
    is_secure = plan.seeds[0].config.secure_aggregation
    has_exact_peers = is_secure and not plan.requested.protected_unit
    return bool(plan.mechanism.unit) and not (is_void or has_exact_peers)


def _combinable_jobs(plan: JobPlan) -> list[str]:
    history = open_budget(plan.state, "").ledger.history
    approved = {run.partition("/")[0] for run in approved_runs(plan.state, plan.policy_text)}
    others = (history.answered | approved) - {plan.job.id}
    return history.combinable(others, has_dp=_has_dp(plan))


def _describe_own_risk(plan: JobPlan, other: JobRecord) -> Notice:
    is_same_version = other.scope is not None and other.scope["data_version"] == plan.version.number
    text = (
        "  Averaging them weakens the noise that hides small counts. If their schemas, classes or "
        "queries differ, subtracting them can reveal single records, such as one person's label."
    )
    if not is_same_version:
        text += " The difference also shows the records that were added, removed or edited since."
    return Notice(text, code="exposed_records", same_data_version=is_same_version)


def _describe_peers(plan: JobPlan, job: str, other: JobRecord) -> Iterator[Notice]:
    """Name the clients whose term of a secure sum the difference of two jobs would be."""
    is_secure = plan.seeds[0].config.secure_aggregation
    invited = set(plan.job.clients)
    earlier = set(other.clients)
    summed = (invited if is_secure else set()) | (earlier if other.secure else set())
    if is_secure and other.secure and earlier:
        exposed = invited ^ earlier
        condition = "if the coordinator leaves it out of one of the sums"
    else:
        # A client cannot know who else answered a job without secure aggregation.
        exposed = summed - (invited & earlier) if earlier else set()
        summed.discard(plan.settings.name)
        condition = "if it answers only one of the jobs, say because it requires secure aggregation"
    if exposed:
        text = (
            f"  Only one of the two jobs includes {_names(exposed)}. Subtracting them exposes that "
            "contribution, despite secure aggregation."
        )
        yield Notice(text, code="exposed_clients", job=job, clients=sorted(exposed))
    if at_risk := summed - exposed:
        text = f"  Each of {_names(at_risk)} loses the protection of the secure sum {condition}."
        yield Notice(text, code="clients_at_risk", job=job, clients=sorted(at_risk))


def _names(clients: Collection[str]) -> str:
    return format_truncated(sorted(clients))
