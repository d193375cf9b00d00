"""Keep jobs that were approved before any of them released from being combined."""

from __future__ import annotations

from fedkd._utils.files import read_text_or_none
from fedkd.app.deploy.approval.ledger_entries import BY_POLICY, record_decision
from fedkd.federation.privacy.history import History, refuse_combination
from fedkd.federation.privacy.ledger import Decision
from fedkd.federation.privacy.policy import POLICY_FILE
from fedkd.federation.protocol.client_config import approved_runs, write_agreement

from .client import Client


def claim_data(client: Client, history: History) -> None:
    """Let a deployed client's job go first, and return the jobs that it rules out to the operator.

    They then wait for a review, instead of failing when their turn comes. Hold the client's lock.

    Raises:
        PolicyError: If another job went first, and no operator has weighed the two together.
    """
    job = str(client.run_name).partition("/")[0]
    has_dp = client.policy.protected_unit is not None
    refuse_combination(history.unreviewed(job, history.answered, has_dp=has_dp))
    folder = client.root.parent
    policy = read_text_or_none(folder / POLICY_FILE)
    jobs = {run: run.partition("/")[0] for run in approved_runs(client.root, policy)}
    withdrawn = history.unreviewed(job, jobs.values(), has_dp=has_dp)
    if withdrawn:
        write_agreement(client.root, policy, [run for run in jobs if jobs[run] not in withdrawn])
    for other in withdrawn:
        reason = f"It could be combined with job {job}, so it needs the operator's approval."
        decision = Decision(outcome="revoked", job=other, by=BY_POLICY, user="", reason=reason)
        record_decision(folder, decision)
