"""``fedkd deploy``: commands for multi-machine deployments."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

from fedkd.cli import approval

app = typer.Typer(help="Create, start and stop a multi-machine deployment.")
app.add_typer(approval.app)
Folder = Annotated[Path, typer.Argument(metavar="DIR", help="Server or client directory.")]
_NOT_RUNNING = 3
_OWNER_ONLY = 0o077


@app.callback(help=app.info.help)
def set_private_umask() -> None:
    """Restrict files created by this command and its child processes to the current user."""
    os.umask(_OWNER_ONLY)


@app.command()
def init(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Directory to create.")],
    clients: Annotated[str, typer.Option(help="Comma-separated client names, such as a,b,c.")],
    server: Annotated[str, typer.Option(help="Host name or IP address of the server.")],
    scenario: Annotated[Path, typer.Option(help="Scenario file shared by all participants.")],
    port: Annotated[int, typer.Option(help="Server port.")] = 8443,
) -> None:
    """Create keys, certificates and a directory for the server and each client."""
    from fedkd.deploy.init import init_deployment

    names = [name.strip() for name in clients.split(",") if name.strip()]
    init_deployment(folder, names, server, port, scenario)
    typer.echo(f"Created {folder}. See {folder / 'README.md'} for the next steps.")


@app.command()
def check(folder: Folder) -> None:
    """Validate and prepare the settings and data without starting or sending anything."""
    from fedkd.deploy import lifecycle

    lifecycle.check(folder, typer.echo)


@app.command()
def up(folder: Folder) -> None:
    """Start the server or client in the background."""
    from fedkd.deploy import lifecycle

    lifecycle.up(folder, typer.echo)


@app.command()
def serve(folder: Folder) -> None:
    """Run the client or the server's executor in the foreground (used by the start scripts)."""
    from fedkd.deploy.serve import serve

    serve(folder)


@app.command()
def status(folder: Folder) -> None:
    """Show the status. Exit with code 3 if the process is down or the server is unreachable."""
    from fedkd.deploy import lifecycle

    if not lifecycle.status(folder, typer.echo):
        raise typer.Exit(_NOT_RUNNING)


@app.command("new-budget")
def new_budget(
    folder: Folder,
    reason: Annotated[str, typer.Option(help="Justification to record in the client's ledger.")],
) -> None:
    """Start a new privacy budget for new data. Budget spent on reused samples still counts."""
    from fedkd.deploy.approval.decisions import start_new_budget

    typer.echo(start_new_budget(folder, reason))


@app.command()
def renew(folder: Annotated[Path, typer.Argument(metavar="DIR", help="CA directory.")]) -> None:
    """Renew the server certificate, and the CA certificate if it would expire first."""
    from fedkd.deploy.certificates import renew_certificates

    typer.echo("\n".join(renew_certificates(folder)))


@app.command()
def down(folder: Folder) -> None:
    """Stop the server or client and all its child processes."""
    from fedkd.deploy import lifecycle

    lifecycle.down(folder, typer.echo)
