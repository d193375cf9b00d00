"""``fedkd deploy``: the command line of real machines, with nothing heavy before it is needed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer

app = typer.Typer(help="Real machines: keys, folders for operators, start and stop.")
Folder = Annotated[Path, typer.Argument(metavar="DIR", help="folder of the server or of a client")]
_NOT_RUNNING = 3
_OWNER_ONLY = 0o077


@app.callback(help=app.info.help)
def set_private_umask() -> None:
    """Let what a command writes, and what its processes write, be for this account alone."""
    os.umask(_OWNER_ONLY)


@app.command()
def init(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="new folder")],
    clients: Annotated[str, typer.Option(help="names of the clients, such as a,b,c")],
    server: Annotated[str, typer.Option(help="host by which the clients reach the server")],
    scenario: Annotated[Path, typer.Option(help="scenario that all agree on")],
    port: Annotated[int, typer.Option(help="port of the server")] = 8443,
) -> None:
    """Make keys, certificates and a folder for the server and for each client."""
    from fedkd.deploy.init import init_deployment

    names = [name.strip() for name in clients.split(",") if name.strip()]
    init_deployment(folder, names, server, port, scenario)
    typer.echo(f"made {folder}; read {folder / 'README.md'}")


@app.command()
def check(folder: Folder) -> None:
    """Check a folder's settings and data and lay them out; start and send nothing."""
    from fedkd.deploy import lifecycle

    lifecycle.check(folder, typer.echo)


@app.command()
def up(folder: Folder) -> None:
    """Start the server or the client's node in the background."""
    from fedkd.deploy import lifecycle

    lifecycle.up(folder, typer.echo)


@app.command()
def serve(folder: Folder) -> None:
    """Answer for this folder in the foreground, as its script does."""
    from fedkd.deploy.serve import serve

    serve(folder)


@app.command()
def status(folder: Folder) -> None:
    """Say what runs; exit code 3 where this folder's process or its server does not."""
    from fedkd.deploy import lifecycle

    if not lifecycle.status(folder, typer.echo):
        raise typer.Exit(_NOT_RUNNING)


@app.command("new-budget")
def new_budget(
    folder: Folder,
    reason: Annotated[str, typer.Option(help="why; it is written into the client's ledger")],
) -> None:
    """Begin another privacy budget for new private rows; what was spent on old ones counts on."""
    from fedkd.deploy.layout import start_new_budget

    typer.echo(start_new_budget(folder, reason))


@app.command()
def renew(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="folder of the authority")],
) -> None:
    """Renew the server's certificate, and the authority's own where it ends sooner."""
    from fedkd.deploy.certificates import renew_certificates

    for line in renew_certificates(folder):
        typer.echo(line)


@app.command()
def down(folder: Folder) -> None:
    """Stop what `up` has started, with all its children."""
    from fedkd.deploy import lifecycle

    lifecycle.down(folder, typer.echo)
