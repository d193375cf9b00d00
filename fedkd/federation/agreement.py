"""The stored record that a client's operator has approved a job."""

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.files import read_json_or_none, read_text_or_none, write_json
from fedkd._utils.json_lines import read_jsonl
from fedkd.errors import PolicyError
from fedkd.federation.deployment_settings import DECISIONS_FILE, PROTOCOL_VERSION, check_job_version
from fedkd.federation.teacher_files import TeacherFiles

AGREEMENT_FILE = "agreement.json"
OTHER_TEACHER = (
    "The teacher's files have changed since the job was approved. Restore them, or run `fedkd "
    "deploy refresh DIR` and approve the job again."
)


def write_agreement(state: Path, policy: str | None, runs: Sequence[str]) -> None:
    """Record the runs that a deployed client approves and the text of its policy file.

    This revokes the approval of all other runs in the client's ``state`` directory.
    """
    write_json(
        state / AGREEMENT_FILE, {"runs": runs, "policy": policy, "protocol": PROTOCOL_VERSION}
    )


def approved_runs(state: Path, policy: str | None) -> list[str]:
    """Return the approved runs. Another policy text or protocol version withdraws all of them."""
    agreement = read_json_or_none(state / AGREEMENT_FILE) or {}
    holds = agreement.get("protocol") == PROTOCOL_VERSION and agreement["policy"] == policy
    return agreement["runs"] if holds else []


def approval_versions(state: Path) -> dict[str, int | None]:
    """Return the protocol version under which a deployed client has approved each job, by ID."""
    log = read_jsonl(state / DECISIONS_FILE)
    return {entry["job"]: entry.get("protocol") for entry in log if entry["approved"]}


def is_approved(state: Path, name: str) -> bool:
    """Return whether a deployed client currently serves a job (``ID``) or run (``ID/SEED``)."""
    return _is_listed(state, name) and not _teacher_differs(state, name)


def has_other_teacher(state: Path, job: str) -> bool:
    """Return whether a job's approval would hold, if its pretrained teacher had not changed."""
    return _is_listed(state, job) and _teacher_differs(state, job)


def _teacher_differs(state: Path, name: str) -> bool:
    return TeacherFiles.read(state / name.partition("/")[0]).have_changed()


def _is_listed(state: Path, name: str) -> bool:
    runs = approved_runs(state, read_text_or_none(state.parent / "policy.toml"))
    return any(name in (run, run.partition("/")[0]) for run in runs)


def check_agreement(state: Path, run: str) -> None:
    """Raise a ``FedkdError`` unless a deployed client's approval of a run holds."""
    if "/" not in run or not is_approved(state, run):
        check_job_version(approval_versions(state).get(run.partition("/")[0], PROTOCOL_VERSION))
        raise not_approved_error(run)


def not_approved_error(run: str) -> PolicyError:
    """Build the refusal of a request, which does not tell the server why a run is not approved."""
    message = "This client has not approved run $value."
    hint = "Its operator can run `fedkd deploy review DIR`."
    return PolicyError(message, key="run", value=run, code="not_approved", hint=hint)
