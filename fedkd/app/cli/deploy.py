"""``fedkd deploy``: commands for multi-machine deployments."""

import json
import os
from pathlib import Path
from typing import Annotated

import typer

from fedkd.app import deploy
from fedkd.app.cli import approval, enrollment
from fedkd.app.cli.arguments import Overrides, ScenarioFile
from fedkd.app.cli.groups import DeployCommands

app = typer.Typer(cls=DeployCommands, help="Create, start and stop a multi-machine deployment.")
app.add_typer(approval.app)
app.add_typer(enrollment.app)
Folder = Annotated[Path, typer.Argument(metavar="DIR", help="Server or client directory.")]
NewFolder = Annotated[Path, typer.Argument(metavar="DIR", help="Directory to create.")]
Server = Annotated[Path, typer.Argument(metavar="DIR", help="Server directory.")]
Client = Annotated[Path, typer.Argument(metavar="DIR", help="Client directory.")]
Parent = Annotated[
    str,
    typer.Option("--from", metavar="JOB", help="Start from this job's student, or the 'latest'."),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
_NOT_RUNNING = 3
_OWNER_ONLY = 0o077


@app.callback(help=app.info.help)
def set_private_umask() -> None:
    """Restrict files created by this command and its child processes to the current user."""
    os.umask(_OWNER_ONLY)


@app.command()
def demo(
    folder: NewFolder,
    scenario: Annotated[
        Path | None, typer.Option(help="Scenario file or example. Default: no-public-data with DP.")
    ] = None,
    allow_without_dp: Annotated[
        bool, typer.Option("--allow-without-dp", help="Let the clients accept a job without DP.")
    ] = False,
) -> None:
    """Enroll a server and its clients on this machine, run one job and stop them."""
    from fedkd._utils.file_access import check_writable

    check_writable(folder, is_dir=True)
    report = deploy.demo.run_demo(folder, scenario, typer.echo, allow_without_dp=allow_without_dp)
    typer.echo(f"report   {report}")


def check_directory(folder: Path) -> None:
    """Validate a server's settings, or a client's with its policy and data. Show the roster."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")  # A job must not trigger downloads.
    from fedkd.federation import deployment_settings
    from fedkd.federation.protocol.roster import ROSTER_FILE, read_roster

    set_private_umask()
    for warning in deploy.certificates.check_expiry(folder):
        typer.echo(warning)
    if deployment_settings.is_server(folder):
        deployment_settings.read_server_settings(folder)
    else:
        from fedkd.app.deploy.approval.decisions import check_client

        typer.echo("\n".join(check_client(folder)))
    if (folder / ROSTER_FILE).is_file():
        typer.echo(read_roster(folder))


def _serve(folder: Path) -> None:
    from fedkd.federation import deployment_settings

    folder = folder.resolve()
    server = deployment_settings.is_server(folder)
    with deploy.daemon.service_process(folder):
        if server:
            deploy.server.ServerService(folder).run()
        else:
            deploy.node.ClientService(folder).run()


@app.command()
def up(
    folder: Folder,
    *,
    foreground: Annotated[
        bool, typer.Option("--foreground", help="Stay in this process, as systemd and Docker need.")
    ] = False,
) -> None:
    """Start the server or client in the background, and wait until it is ready."""
    from fedkd.federation import deployment_settings

    if foreground:
        _serve(folder)
        return
    deployment_settings.is_server(folder)
    state = "Started" if deploy.daemon.up(folder) else "Already running"
    typer.echo(f"{state}. The log is {folder / deploy.daemon.LOG_FILE}.")


@app.command()
def status(folder: Folder, *, as_json: AsJson = False) -> None:
    """Show the status and spent epsilon. Exit with code 3 unless the service is ready."""
    state = deploy.status.read_status(folder)
    state.privacy = deploy.spending.read_spending(folder)
    if as_json:
        typer.echo(state.model_dump_json(indent=1))
    else:
        typer.echo("\n".join(deploy.status.describe_status(state)))
    raise typer.Exit(0 if state.ready else _NOT_RUNNING)


@app.command()
def submit(
    folder: Server,
    file: ScenarioFile,
    *,
    overrides: Overrides = None,
    parent: Parent = "",
    then_wait: Annotated[bool, typer.Option("--wait", help="Follow it as `wait` does.")] = False,
) -> None:
    """Queue a job and print its ID. Each method that needs its own rounds gets its own job."""
    from fedkd.app.scenario.load import read_scenario

    queue = deploy.submit.JobClient.from_directory(folder)
    queued = []
    for job in queue.submit_experiments(read_scenario(file, overrides or ()), parent):
        typer.echo(job.disclosure, err=True)  # Scripts capture the ID.
        typer.echo(job.id)
        queued.append(job.id)
    if then_wait:
        for job_id in queued:
            wait(folder, job_id)


@app.command()
def jobs(folder: Server, *, as_json: AsJson = False) -> None:
    """List the jobs with their stage, results or reason for failure."""
    found = deploy.submit.JobClient.from_directory(folder).jobs()
    values = [job.model_dump(mode="json") for job in found]
    typer.echo(
        json.dumps(values, indent=1) if as_json else "\n".join(map(str, found)) or "No jobs."
    )


@app.command()
def wait(folder: Server, job: Annotated[str, typer.Argument(help="Job ID.")]) -> None:
    """Show a job's progress until it ends. Interrupting this command leaves it running."""
    typer.echo(deploy.submit.JobClient.from_directory(folder).wait(job, typer.echo))


@app.command()
def cancel(folder: Server, job: Annotated[str, typer.Argument(help="Job ID.")]) -> None:
    """Cancel a waiting or running job."""
    typer.echo(deploy.submit.JobClient.from_directory(folder).cancel(job))


@app.command()
def resume(
    folder: Server,
    job: Annotated[str, typer.Argument(help="Job ID.")],
    *,
    start: Annotated[
        bool, typer.Option("--start", help="Go ahead without the undecided or absent clients.")
    ] = False,
    finish: Annotated[
        bool,
        typer.Option(
            "--finish",
            help="Do not wait for a quorum. Keep the best student so far, or without one, go on "
            "with the clients that are left.",
        ),
    ] = False,
) -> None:
    """Continue a failed, canceled or waiting job. No client is charged again."""
    typer.echo(
        deploy.submit.JobClient.from_directory(folder).resume(job, finish=finish, start=start)
    )


@app.command()
def fetch(
    folder: Client, job: Annotated[str, typer.Argument(help="ID of a completed job.")] = "latest"
) -> None:
    """Download a student as DIR/student, compare it with any parent, and write DIR/model."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")  # A job must not trigger downloads.
    from fedkd._utils.file_access import check_writable
    from fedkd.app.deploy.students.fetch import fetch_students
    from fedkd.app.deploy.students.parent_comparison import compare_with_parent, fetch_parent
    from fedkd.app.deploy.students.personalize import reuse_job_embeddings, save_client_model
    from fedkd.federation.deployment_settings import STUDENT_LINK
    from fedkd.text import sanitize

    check_writable(folder, is_dir=True)
    students = fetch_students(folder, job)
    if failure := fetch_parent(folder, students[0]):
        typer.echo(sanitize(failure), err=True)
    # All connections are closed. From here on, the coordinator's weights run on private data, so
    # the time of any further request could reveal a record.
    with reuse_job_embeddings(folder):
        for student in students:
            typer.echo(student)
            if comparison := compare_with_parent(folder, student):
                typer.echo(sanitize(comparison), err=True)  # Scripts capture the paths.
        if (folder / STUDENT_LINK).resolve() == students[0]:
            save_client_model(folder, students[0])


@app.command()
def down(folder: Folder) -> None:
    """Stop the server or client and all its child processes."""
    typer.echo("Stopped." if deploy.daemon.down(folder) else f"No service is running in {folder}.")
