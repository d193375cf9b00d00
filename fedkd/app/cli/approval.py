"""The ``fedkd deploy`` commands with which a client's operator decides on jobs and data."""

from __future__ import annotations

import os
import shlex
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import typer

from fedkd.errors import Notice

app = typer.Typer()
Folder = Annotated[Path, typer.Argument(metavar="DIR", help="Client directory.")]
JobId = Annotated[str, typer.Argument(metavar="JOB", help="Job ID, as shown by `review`.")]
By = Annotated[str, typer.Option(help="Who decided. The ledger also records your user account.")]
Reason = Annotated[str, typer.Option(help="Comment to record in the client's ledger.")]


@app.command()
def review(
    folder: Folder,
    job: Annotated[str, typer.Argument(help="Job ID. Defaults to all waiting jobs.")] = "",
) -> None:
    """Show what a job asks of this client and what changed since the last approval."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")  # A job must not trigger downloads.
    from fedkd.app.deploy.approval.decisions import pending_jobs, review_job

    jobs = [job] if job else pending_jobs(folder)
    if not jobs:
        typer.echo("No job is waiting.")
    for job_id in jobs:
        lines = review_job(folder, job_id)
        print_review(lines)
        arguments = shlex.join([str(folder), job_id])
        if isinstance(lines[-1], Notice) and lines[-1].code == "refused":
            typer.echo(f"Next: resolve this, or run `fedkd deploy reject {arguments}`.\n")
        else:
            typer.echo(f"Next: `fedkd deploy approve {arguments}`, or `reject`.\n")


@app.command()
def approve(folder: Folder, job: JobId, by: By = "", reason: Reason = "") -> None:
    """Let this client serve a job until its policy or data version changes."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")  # A job must not trigger downloads.
    from fedkd.app.deploy.approval.decisions import approve_job

    print_review([*approve_job(folder, job, by=by, reason=reason), f"Approved job {job}."])


@app.command()
def reject(folder: Folder, job: JobId, by: By = "", reason: Reason = "") -> None:
    """Refuse a job or withdraw its approval."""
    from fedkd.app.deploy.approval.decisions import reject_job

    reject_job(folder, job, by=by, reason=reason)
    typer.echo(f"Rejected job {job}.")


@app.command()
def refresh(
    folder: Folder,
    *,
    new_budget: Annotated[
        bool, typer.Option("--new-budget", help="Declare a new cohort, or replace a lost ledger.")
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Confirm that without a prompt.")] = False,
    by: By = "",
    reason: Reason = "",
) -> None:
    """Switch to the current private data, deleting old teachers. Spent budget still counts."""
    from fedkd.app.deploy.approval.data_version import refresh_data
    from fedkd.app.deploy.approval.new_budget import start_new_budget

    def confirm(lines: Iterable[str]) -> None:
        print_review(lines)
        if not yes:
            typer.confirm("Record this in the ledger?", abort=True)

    if new_budget:
        typer.echo(start_new_budget(folder, reason, confirm, by))
        _update_application(folder)
        return
    if yes or by or reason:
        raise typer.BadParameter("--yes, --by and --reason need --new-budget.")
    typer.echo(f"Started data version {refresh_data(folder)}. The next job trains a new teacher.")
    typer.echo("Without DP, it could reveal the changed records together with an earlier job.")
    _update_application(folder)


def _update_application(folder: Path) -> None:
    from fedkd.app.deploy.approval.client_check import application_size
    from fedkd.app.deploy.approval.data_version import load_settings
    from fedkd.app.deploy.enrollment import update_application
    from fedkd.federation.privacy.policy import read_client_policy

    size = application_size(folder, load_settings(folder), read_client_policy(folder))
    file = update_application(folder, size) if size else None
    if file:
        typer.echo(f"Your size is now {size:,}. Send {file} to the coordinator to admit it.")


def print_review(lines: Iterable[str]) -> None:
    """Print wrapped lines without control characters."""
    from fedkd.text import sanitize

    for line in lines:  # The coordinator chose some of this text.
        typer.echo(textwrap.fill(sanitize(line), 80, subsequent_indent="      "))
