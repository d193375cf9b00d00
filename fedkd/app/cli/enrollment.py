"""The ``fedkd deploy`` commands that change who is in a federation."""

import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from fedkd.app import deploy
from fedkd.app.cli.approval import By, print_review
from fedkd.app.cli.arguments import Overrides, ask
from fedkd.errors import DeployError

if TYPE_CHECKING:
    from fedkd.app.deploy.joining import ClientChoices

app = typer.Typer()
Server = Annotated[Path, typer.Argument(metavar="DIR", help="Server directory.")]


@app.command()
def invite(
    folder: Server,
    names: Annotated[list[str], typer.Argument(metavar="NAME...", help="Names of the clients.")],
    *,
    server: Annotated[
        str | None,
        typer.Option(
            metavar="HOST[:PORT]",
            help="Create DIR for a server at this address. The default port is 8443.",
        ),
    ] = None,
    job: Annotated[
        Path | None, typer.Option(help="The first job, to which clients consent as they join.")
    ] = None,
    overrides: Overrides = None,
    days: Annotated[float, typer.Option(min=0, max=365, help="Days until they expire.")] = 7,
) -> None:
    """Write the clients' invitations and print their fingerprints."""
    from fedkd._utils.file_access import check_writable

    check_writable(folder, is_dir=True)
    enrollment = deploy.enrollment
    for name in names:
        enrollment.check_name(name)
    terms: dict[str, Any] = {}
    if job:
        from fedkd.app.deploy.job_creation import invitation_terms
        from fedkd.app.scenario.load import read_scenario

        scenario = read_scenario(job, overrides or ()).experiments[0]
        clients = enrollment.expected_clients(folder, names, scenario.clients.count)
        terms, disclosure = invitation_terms(folder, scenario, clients)
        typer.echo(disclosure, err=True)
    elif overrides:
        raise DeployError("$key changes a job.", key="--set", hint="Pass --job, or remove it.")
    if server is not None and enrollment.ensure_server(folder, server):
        typer.echo(f"Created {folder}. Move {folder / 'authority'} to offline storage.", err=True)
    files = {name: enrollment.invite(folder, name, days, **terms) for name in names}
    pattern = folder / "invitations" / "NAME.json"
    typer.echo(f"Send each client {pattern}, and over a second channel its fingerprint:", err=True)
    for name, file in files.items():
        typer.echo(f"{name} {enrollment.Invitation.read(file).fingerprint}")


@app.command()
def join(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Directory to create.")],
    invitation: Annotated[Path, typer.Argument(help="Invitation from the coordinator.")],
    *,
    fingerprint: Annotated[str, typer.Option(help="Its fingerprint, from a second channel.")],
    data: Annotated[Path | None, typer.Option(help="Private data file.")] = None,
    epsilon: Annotated[
        float | None, typer.Option(help="Your privacy budget for all jobs together.")
    ] = None,
    max_unmasked_epsilon: Annotated[
        float | None, typer.Option(help="The total that you accept if all other clients collude.")
    ] = None,
    without_dp: Annotated[
        bool, typer.Option("--without-dp", help="Waive differential privacy.")
    ] = False,
    policy: Annotated[
        Path | None, typer.Option(help="Use your own policy.toml instead, unchanged.")
    ] = None,
    overrides: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="KEY=VALUE", help="Set a key of client.toml."),
    ] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Consent without being asked.")] = False,
    full: Annotated[
        bool, typer.Option("--full", help="List all of the job's settings and columns.")
    ] = False,
    by: By = "",
    topics: Annotated[
        bool, typer.Option("--topics", help="Without a job, write settings for a topic model.")
    ] = False,
) -> None:
    """Create a client, check its data against the invitation's job and ask for consent."""
    os.environ.setdefault("HF_HUB_OFFLINE", "1")  # A job must not trigger downloads.
    from fedkd._utils.file_access import check_writable
    from fedkd.app.deploy.joining import CONSENT_TEXT_FILE, ClientChoices, set_up_client

    check_writable(folder, is_dir=True)
    choices = ClientChoices(
        data=data,
        epsilon=epsilon,
        max_unmasked_epsilon=max_unmasked_epsilon,
        without_dp=without_dp,
        policy=policy,
        overrides=tuple(overrides or ()),
        by=by,
    )
    job = deploy.enrollment.Invitation.read(invitation, fingerprint).job
    set_up = None
    if job:
        if epsilon is None and not (without_dp or policy or yes or folder.exists()):
            choices = _ask_for_budget(choices, job)
        set_up = partial(
            set_up_client, choices=choices, confirm=partial(_confirm, yes=yes), full=full
        )
        topics = "topics" in job.get("scenario", {})
    elif choices != ClientChoices(data=data):
        hint = "Pass only --data and edit the new files, or ask for an invitation with --job."
        raise DeployError("The $key has no job to set up.", key="invitation", hint=hint)
    file = deploy.enrollment.join(
        folder, invitation, fingerprint, data, topics=topics, set_up=set_up
    )
    if job:
        typer.echo(f"The whole text of your consent is in {folder / CONSENT_TEXT_FILE}.")
    typer.echo(f"Send {file} to the coordinator, who returns the roster.")
    edit = "" if job else "edit client.toml and policy.toml, and "
    typer.echo(f"Then {edit}run `fedkd deploy trust {folder} roster.json`.")


def _ask_for_budget(choices: ClientChoices, job: dict[str, Any]) -> ClientChoices:
    from fedkd.results.stored_settings import flatten_keys

    asked = dict(flatten_keys(job)).get("scenario.privacy.epsilon")
    print_review([f"The job asks for epsilon {asked}." if asked else "The job asks for no DP."])
    answer = ask("Enter your privacy budget epsilon for all jobs together, or 'waive' for no DP")
    try:
        return replace(choices, epsilon=float(answer))
    except ValueError:
        return replace(choices, without_dp=answer == "waive")


def _confirm(lines: list[str], *, yes: bool) -> bool:
    print_review(lines)
    return yes or ask("Do you consent to this job? (yes or no)") in ("y", "yes")


@app.command()
def admit(
    folder: Server,
    applications: Annotated[
        list[Path], typer.Argument(metavar="FILE...", help="The clients' application.json files.")
    ],
    num_samples: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Agreed size, which caps its weight. Default: what it declared, unless that is "
            "far above the others'.",
        ),
    ] = None,
) -> None:
    """Add clients or their new keys to the roster, or change their agreed size."""
    _print_roster(folder, deploy.enrollment.admit(folder, applications, num_samples))


@app.command()
def remove(
    folder: Server, name: Annotated[str, typer.Argument(help="Name of the client.")]
) -> None:
    """Retire a client's key and cancel the open jobs that include the client."""
    _print_roster(folder, deploy.enrollment.remove(folder, name))


def _print_roster(folder: Path, roster: object) -> None:
    typer.echo(roster)
    typer.echo(f"Send {folder / 'roster.json'} to all clients for `fedkd deploy trust`.", err=True)


@app.command()
def trust(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="Client directory.")],
    roster: Annotated[Path, typer.Argument(help="The coordinator's roster.json.")],
    fingerprint: Annotated[
        str, typer.Option(help="The fingerprint that the other clients see. Default: ask.")
    ] = "",
) -> None:
    """Show a roster, and install it once its fingerprint matches the other clients'."""
    from fedkd.federation.protocol.roster import Roster

    typer.echo(Roster.read(roster))
    if not fingerprint:
        typer.echo("Compare it with every other client directly, not through the coordinator.")
        fingerprint = ask("Enter the fingerprint that they see")
    if not fingerprint:
        message = "The roster was not installed, since $key is missing."
        raise DeployError(message, key="--fingerprint", hint="Get it from the other clients.")
    deploy.enrollment.trust(folder, roster, fingerprint)
    typer.echo(
        f"Installed. Unless the client is running, start it with `fedkd deploy up {folder}`."
    )


@app.command()
def renew(
    folder: Annotated[Path, typer.Argument(metavar="DIR", help="CA or client directory.")],
    invitation: Annotated[
        str, typer.Option(help="Fingerprint of a new invitation, if the client's key is lost.")
    ] = "",
) -> None:
    """Renew the server's certificate, or create a client's next key, which `trust` activates."""
    from fedkd.federation import deployment_settings

    if invitation or (folder / deployment_settings.CLIENT_FILE).is_file():
        typer.echo(f"Send {deploy.enrollment.rotate_key(folder, invitation)} to the coordinator.")
    else:
        typer.echo("\n".join(deploy.certificates.renew_certificates(folder)))
