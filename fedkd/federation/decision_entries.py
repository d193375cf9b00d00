"""Record a deployed client's approvals and refusals in its ledger. They spend no budget.

The ledger is a client's hash-chained log of what it has sent. The server does not get these
decision entries, but it sees the position and hash of later entries, and operators may share their
ledger. Decision entries are therefore salted, and neither their reasons nor their number depends on
private values.
"""

import logging
import re
import secrets
from datetime import UTC, datetime
from itertools import takewhile
from pathlib import Path
from typing import cast

import psutil

from fedkd._utils.file_hashes import hash_file
from fedkd._utils.locks import file_lock
from fedkd._utils.logs import printable
from fedkd.errors import FedkdError, LedgerError, ScenarioError
from fedkd.federation.deployment_settings import STATE_DIR, read_client_settings
from fedkd.federation.privacy.budget import LOCK_FILE, Budget, open_budget
from fedkd.federation.privacy.ledger import DECISION_KIND, Decision, LedgerEntry, metrics_entry
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.messages import DISCLOSED_ERRORS
from fedkd.federation.protocol.receipts import receipt_signer
from fedkd.federation.protocol.signatures import NODE_KEY_FILE

logger = logging.getLogger(__name__)

BY_POLICY = "policy"
BY_OPERATOR = "operator"
MAX_REFUSALS_PER_DAY = 100  # about 200 kB, since the coordinator can provoke them at will
MAX_REASON_LENGTH = 400
_MAX_NAME_LENGTH = 100


def operator_identity(name: str = "") -> tuple[str, str]:
    """Return who makes a decision: the operator's stated name, and the system's user name.

    The user name is that of the process's owner. ``getpass`` would read it from environment
    variables, which the caller can set to anything.
    """
    return printable(name, _MAX_NAME_LENGTH) or BY_OPERATOR, psutil.Process().username()


def record_decision(folder: Path, decision: Decision) -> None:
    """Append a decision to a client's ledger. The caller must hold the client's lock.

    Raises:
        LedgerError: If the ledger was modified or truncated, and the decision is an approval.
            Other decisions only restrict the client, so they take effect with a warning.
    """
    decision = _with_job_hash(folder, decision)
    decision["reason"] = printable(decision["reason"], MAX_REASON_LENGTH)
    try:
        _append(folder, open_budget(folder / STATE_DIR, ""), decision)
    except LedgerError as error:
        if decision["outcome"] == "approved":
            raise
        logger.warning("This decision is not in the ledger: %s", error)


def record_revocation(folder: Path, reason: str, identity: tuple[str, str]) -> None:
    """Record that all approvals were withdrawn. ``identity`` is from :func:`operator_identity`."""
    by, user = identity
    record_decision(folder, Decision(outcome="revoked", job="", by=by, user=user, reason=reason))


def record_job_refusal(folder: Path, job_id: str, error: Exception) -> None:
    """Record why a job cannot be approved, without any text that may describe private data."""
    reason = f"{type(error).__name__}: {error}"
    if not isinstance(error, (*DISCLOSED_ERRORS, ScenarioError)):
        reason = "The local data or settings do not allow it. `fedkd deploy review` says why."
    _record_refusal(folder, _with_job_hash(folder, _refusal(job_id, reason)))


def record_request_refusal(folder: Path, run_folder: str, message_type: str, reason: str) -> None:
    """Record a refused request.

    Args:
        folder: The client's directory.
        run_folder: The run that the request names, which is untrusted.
        message_type: The request's Flower message type.
        reason: The explanation that the server gets.
    """
    job_id = run_folder.rpartition("/")[0].rpartition("/")[2]
    decision = _refusal(job_id, reason)
    decision["message_type"] = printable(message_type, _MAX_NAME_LENGTH)
    _record_refusal(folder, decision)


def _with_job_hash(folder: Path, decision: Decision) -> Decision:
    file = folder / STATE_DIR / decision["job"] / JOB_FILE
    return {**decision, "job_sha256": hash_file(file)} if file.is_file() else decision


def _refusal(job_id: str, reason: str) -> Decision:
    job = job_id if re.fullmatch("[0-9a-f]{16}", job_id) else ""
    text = printable(reason, MAX_REASON_LENGTH)
    return Decision(outcome="refused", job=job, by=BY_POLICY, user="", reason=text)


def _record_refusal(folder: Path, decision: Decision) -> None:
    """Record a refusal, unless it repeats one of today's or the daily limit is reached.

    A failure to write is only logged, so that it cannot hide the reason for the refusal.
    """
    today = datetime.now(UTC).date().isoformat()
    try:
        with file_lock(folder / STATE_DIR / LOCK_FILE):
            budget = open_budget(folder / STATE_DIR, "")
            latest_first = reversed(budget.ledger.decisions)
            recent = takewhile(lambda entry: entry["time"].startswith(today), latest_first)
            refusals = [e["decision"] for e in recent if e["decision"]["outcome"] == "refused"]
            if decision in refusals or len(refusals) > MAX_REFUSALS_PER_DAY:
                return
            if len(refusals) == MAX_REFUSALS_PER_DAY:
                decision = _refusal("", "Today's further refusals are only in the service's log.")
            _append(folder, budget, decision)
    except (FedkdError, OSError) as error:  # A broken ledger or a full disk may be the reason.
        logger.warning("A refusal is not in the ledger: %s", error)


def _append(folder: Path, budget: Budget, decision: Decision) -> None:
    state = folder / STATE_DIR
    name = read_client_settings(folder).name
    salt = secrets.token_hex(16)  # Otherwise the server could guess the entry from its hash.
    entry = metrics_entry(name, f"{DECISION_KIND}/{salt}", DECISION_KIND, [], b"")
    fields = {"decision": decision, "description": _describe(decision), "run": ""}
    # Sign only if the node key exists. An operator who has lost it must still be able to reject.
    has_key = (folder / NODE_KEY_FILE).is_file()
    sign = receipt_signer(state / DECISION_KIND, state) if has_key else None
    budget.record(cast("LedgerEntry", {**entry, **fields}), sign)


def _describe(decision: Decision) -> str:
    unnamed = "all jobs" if decision["outcome"] == "revoked" else "an unnamed job"
    subject = f"job {decision['job']}" if decision["job"] else unnamed
    if "message_type" in decision:
        subject = f"{decision['message_type']} of {subject}"
    who = f"{decision['by']} (user {decision['user']})" if decision["user"] else decision["by"]
    reason = f": {decision['reason']}" if decision["reason"] else ""
    return f"{subject} {decision['outcome']} by {who}{reason}"
