"""The ``fedkd deploy`` commands with which a client's operator decides on jobs and data."""

import os
import shlex
import sys
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated

import typer

from fedkd.app.cli.arguments import ask
from fedkd.errors import DataError, Notice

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
            typer.echo(f"Next: resolve the above, or run `fedkd deploy reject {arguments}`.\n")
        else:
            typer.echo(f"Next: `fedkd deploy approve {arguments}`, or `reject`.\n")


@app.command()
def approve(folder: Folder, job: JobId, by: By = "", reason: Reason = "") -> None:
    """Let this client serve a job until its policy, data version or pretrained teacher changes."""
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
    yes: Annotated[
        bool, typer.Option("--yes", help="Confirm that, or a new declared size, without a prompt.")
    ] = False,
    by: By = "",
    reason: Reason = "",
) -> None:
    """Switch to the current private data and size, deleting old teachers. Spent budget counts."""
    from fedkd.app.deploy.approval.data_version import count_relabeled, refresh_data
    from fedkd.app.deploy.approval.new_budget import start_new_budget

    def confirm(lines: Iterable[str]) -> None:
        print_review(lines)
        if not yes:
            typer.confirm("Record this in the ledger?", abort=True)

    if (by or reason) and not new_budget:
        raise typer.BadParameter("--by and --reason need --new-budget.")
    if count := count_relabeled(folder):
        text = (
            f"The order of `data.class_names` has changed, so the labels of {count:,} rows now "
            "stand for other classes. That is only right if you have renumbered them."
        )
        print_review([text])
        if not (yes or _agrees("Have you?")):
            message = "Nothing was changed, since $value rows would get another class."
            hint = "Restore the order and append any new classes, or confirm it with --yes."
            raise DataError(message, value=count, code="moved_classes", hint=hint)
    if new_budget:
        typer.echo(start_new_budget(folder, reason, confirm, by))
        _update_application(folder)
        return
    _update_sizes(folder, yes=yes)
    typer.echo(f"Started data version {refresh_data(folder)}. The next job trains a new teacher.")
    typer.echo("Without DP, it could reveal the changed records together with an earlier job.")
    _update_application(folder)


def _agrees(question: str) -> bool:
    return sys.stdin.isatty() and ask(f"{question} (yes or no)") in ("y", "yes")


def _update_sizes(folder: Path, *, yes: bool) -> None:
    from fedkd.app.deploy.approval.declared_size import declare_sizes, outdated_sizes

    for key, (declared, size) in outdated_sizes(folder).items():
        typer.echo(f"client.toml declares `{key} = {declared}`, but there are now about {size:,}.")
        if yes or _agrees("The coordinator sees it, and epsilon does not cover it. Update it?"):
            declare_sizes(folder, {key: size})
        else:
            text = (
                "It stays, since the coordinator would see the change, which epsilon does not "
                "cover. To update it, refresh again with --yes."
            )
            print_review([text])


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
