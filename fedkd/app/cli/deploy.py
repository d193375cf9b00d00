"""``fedkd deploy``: commands for multi-machine deployments."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Annotated

import typer

from fedkd.app import deploy
from fedkd.app.cli import approval
from fedkd.app.cli.arguments import Overrides, ScenarioFile
from fedkd.app.cli.groups import DeployCommands

app = typer.Typer(cls=DeployCommands, help="Create, start and stop a multi-machine deployment.")
app.add_typer(approval.app)
Folder = Annotated[Path, typer.Argument(metavar="DIR", help="Server or client directory.")]
NewFolder = Annotated[Path, typer.Argument(metavar="DIR", help="Directory to create.")]
Server = Annotated[Path, typer.Argument(metavar="DIR", help="Server directory.")]
Client = Annotated[Path, typer.Argument(metavar="DIR", help="Client directory.")]
Name = Annotated[str, typer.Argument(help="Name of the client.")]
Fingerprint = Annotated[str, typer.Option(help="Its fingerprint, from a second channel.")]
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
        Path | None, typer.Option(help="Scenario file or example. Default: quickstart with DP.")
    ] = None,
    allow_without_dp: Annotated[
        bool, typer.Option("--allow-without-dp", help="Let the clients accept a job without DP.")
    ] = False,
) -> None:
    """Enroll a server and its clients on this machine, run one job and stop them."""
    report = deploy.demo.run_demo(folder, scenario, typer.echo, allow_without_dp=allow_without_dp)
    typer.echo(f"report   {report}")


@app.command()
def init(
    folder: NewFolder,
    server: Annotated[str, typer.Option(help="Host name or IP address of the server.")],
    port: Annotated[int, typer.Option(help="Server port.")] = 8443,
) -> None:
    """Create a server directory with its certificate and an empty roster."""
    deploy.enrollment.init_server(folder, server, port)
    typer.echo(f"Created {folder}. Move {folder / 'authority'} to offline storage.")
    typer.echo(f"Next: fedkd deploy invite {folder} NAME")


@app.command()
def invite(
    folder: Server,
    name: Name,
    days: Annotated[float, typer.Option(min=0, max=365, help="Days until it expires.")] = 7,
) -> None:
    """Write a client's invitation and print its fingerprint."""
    file = deploy.enrollment.invite(folder, name, days)
    typer.echo(f"Send {file} to {name}. Over a second channel, send this fingerprint:", err=True)
    typer.echo(deploy.enrollment.Invitation.read(file).fingerprint)


@app.command()
def join(
    folder: NewFolder,
    invitation: Annotated[Path, typer.Argument(help="Invitation from the coordinator.")],
    fingerprint: Fingerprint,
    *,
    data: Annotated[Path | None, typer.Option(help="Private data file.")] = None,
    topics: Annotated[bool, typer.Option(help="Write settings for a topic model.")] = False,
) -> None:
    """Create a client directory with a new private key, settings and service files."""
    file = deploy.enrollment.join(folder, invitation, fingerprint, data, topics=topics)
    typer.echo(f"Send {file} to the coordinator. Then edit client.toml and policy.toml.")


@app.command()
def admit(
    folder: Server,
    application: Annotated[Path, typer.Argument(help="The client's application.json.")],
    num_samples: Annotated[int, typer.Option(min=1, help="Agreed size, which caps its weight.")],
) -> None:
    """Add a client or its new key to the roster, or change its agreed size."""
    typer.echo(deploy.enrollment.admit(folder, application, num_samples))
    typer.echo(f"Send {folder / 'roster.json'} to all clients for `fedkd deploy trust`.")


@app.command()
def remove(folder: Server, name: Name) -> None:
    """Retire a client's key and cancel the open jobs that include the client."""
    typer.echo(deploy.enrollment.remove(folder, name))
    typer.echo(f"Send {folder / 'roster.json'} to all clients for `fedkd deploy trust`.")


@app.command()
def roster(path: Annotated[Path, typer.Argument(help="Roster file or its directory.")]) -> None:
    """List the clients of a roster. The last line is its fingerprint."""
    from fedkd.federation.protocol.roster import read_roster

    typer.echo(read_roster(path))


@app.command()
def trust(
    folder: Client,
    roster: Annotated[Path, typer.Argument(help="The coordinator's roster.json.")],
    fingerprint: Fingerprint,
) -> None:
    """Install a roster after comparing its fingerprint with the other clients."""
    typer.echo(deploy.enrollment.trust(folder, roster, fingerprint))


@app.command("rotate-key")
def rotate_key(
    folder: Client,
    invitation: Annotated[
        str, typer.Option(help="Fingerprint of a new invitation, if the key is lost or retired.")
    ] = "",
) -> None:
    """Create a client's next key. It takes effect once the client trusts a roster with it."""
    typer.echo(f"Send {deploy.enrollment.rotate_key(folder, invitation)} to the coordinator.")


@app.command()
def check(folder: Folder) -> None:
    """Validate the settings, and on a client also its policy and data files."""
    for warning in deploy.certificates.check_expiry(folder):
        typer.echo(warning)
    if deploy.settings.is_server(folder):
        deploy.settings.read_server_settings(folder)
        roster(folder)
    else:
        from fedkd.app.deploy.approval.decisions import check_client

        typer.echo("\n".join(check_client(folder)))


@app.command()
def serve(folder: Folder) -> None:
    """Run the server or client in the foreground: in a shell, under systemd or in a container."""
    folder = folder.resolve()
    server = deploy.settings.is_server(folder)
    with deploy.daemon.service_process(folder):
        if server:
            deploy.server.ServerService(folder).run()
        else:
            deploy.node.ClientService(folder).run()


@app.command()
def up(folder: Folder) -> None:
    """Run `serve` in the background and wait until it is ready."""
    deploy.settings.is_server(folder)
    state = "Started" if deploy.daemon.up(folder) else "Already running"
    typer.echo(f"{state}. The log is {folder / deploy.daemon.LOG_FILE}.")


@app.command()
def status(folder: Folder, *, as_json: AsJson = False) -> None:
    """Show the status. Exit with code 3 if the service is down, not connected or cannot write."""
    state = deploy.status.read_status(folder)
    if as_json:
        typer.echo(state.model_dump_json(indent=1))
    else:
        typer.echo("\n".join(deploy.status.describe_status(state)))
    raise typer.Exit(0 if state.ready else _NOT_RUNNING)


@app.command()
def submit(folder: Server, file: ScenarioFile, *, overrides: Overrides = None) -> None:
    """Queue a job and print its ID. Each method that needs its own rounds gets its own job."""
    from fedkd.app.scenario.load import read_scenario

    queue = deploy.submit.JobClient.from_directory(folder)
    for job in queue.submit_experiments(read_scenario(file, overrides or ())):
        typer.echo(job.disclosure, err=True)  # Scripts capture the ID.
        typer.echo(job.id)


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
    finish: Annotated[
        bool,
        typer.Option("--finish", help="Do not wait for a quorum. Keep the best student so far."),
    ] = False,
) -> None:
    """Continue a failed, canceled or waiting job. No client is charged again."""
    typer.echo(deploy.submit.JobClient.from_directory(folder).resume(job, finish=finish))


@app.command()
def fetch(
    folder: Client, job: Annotated[str, typer.Argument(help="ID of a completed job.")] = "latest"
) -> None:
    """Download and check a job's student as DIR/student, and personalize it as DIR/model."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")  # A job must not trigger downloads.
    from fedkd.app.deploy.students.client_model import save_client_model
    from fedkd.app.deploy.students.fetch import fetch_students

    students = fetch_students(folder, job)
    for student in students:
        typer.echo(student)
    save_client_model(folder, students[0])


@app.command("new-budget")
def new_budget(
    folder: Folder,
    reason: Annotated[str, typer.Option(help="Justification to record in the client's ledger.")],
) -> None:
    """Start a new privacy budget for new data. Budget spent on reused samples still counts."""
    from fedkd.app.deploy.approval.decisions import start_new_budget

    typer.echo(start_new_budget(folder, reason))


@app.command()
def renew(folder: Annotated[Path, typer.Argument(metavar="DIR", help="CA directory.")]) -> None:
    """Renew the server certificate, and the CA certificate if it would expire first."""
    typer.echo("\n".join(deploy.certificates.renew_certificates(folder)))


@app.command()
def down(folder: Folder) -> None:
    """Stop the server or client and all its child processes."""
    typer.echo("Stopped." if deploy.daemon.down(folder) else f"No service is running in {folder}.")
