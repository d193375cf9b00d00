"""The command line: no logic of its own, and nothing heavy before it is needed."""

from __future__ import annotations

import errno
import logging
import os
import shutil
import sys
from contextlib import nullcontext
from io import TextIOWrapper
from pathlib import Path
from typing import Annotated, Any

import typer
import typer.core
import typer.main

from fedkd import __version__
from fedkd.commands.arguments import Overrides, ScenarioFile
from fedkd.commands.calibrate import calibrate
from fedkd.commands.compare import compare
from fedkd.commands.export import export
from fedkd.commands.init import init
from fedkd.commands.listing import list_results, show
from fedkd.commands.push import push
from fedkd.commands.schema import schema
from fedkd.commands.sweep import sweep
from fedkd.deploy.commands import app as deploy_app
from fedkd.errors import FedkdError
from fedkd.logs import configure_logging

logger = logging.getLogger(__name__)


class _Argument(typer.core.TyperArgument):
    """An argument that keeps its help, which typer 0.20 loses with click 8.5."""

    def __init__(self, *, help: str | None = None, **settings: Any) -> None:
        super().__init__(help=help, **settings)
        self.help = help


vars(typer.main)["TyperArgument"] = _Argument
app = typer.Typer(
    name="fedkd",
    no_args_is_help=True,
    suggest_commands=False,  # click does it too
    pretty_exceptions_enable=False,
)
app.add_typer(deploy_app, name="deploy", no_args_is_help=True)
_INTERRUPTED = 130  # the code with which typer ends where somebody pressed Ctrl-C


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"fedkd {__version__}")
        raise typer.Exit


@app.callback()
def start(
    *,
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="print the version"),
    ] = False,
    verbose: Annotated[
        bool, typer.Option("--verbose", "-v", help="Show debug logs and error tracebacks.")
    ] = False,
) -> None:
    """One student distilled from many teachers that may not be shared."""
    configure_logging(logging.DEBUG if verbose else logging.INFO)


@app.command()
def run(
    file: ScenarioFile,
    *,
    overrides: Overrides = None,
    fresh: Annotated[bool, typer.Option(help="discard earlier results first")] = False,
    quiet: Annotated[bool, typer.Option(help="no progress, only the table")] = False,
    backend: Annotated[
        str | None, typer.Option(help="inline, ray or remote; the scenario's own when absent")
    ] = None,
    server: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="server (backend remote)")
    ] = None,
    ca: Annotated[
        Path | None,
        typer.Option(envvar="FEDKD_CA", help="the authority's certificate (backend remote)"),
    ] = None,
    token: Annotated[
        Path | None,
        typer.Option(
            envvar="FEDKD_TOKEN_FILE", help="file with the server's token (backend remote)"
        ),
    ] = None,
) -> None:
    """Run a scenario: from private data to students, summary and report."""
    from fedkd.scenario.load import load_scenario, naming_lines

    changes = [*(overrides or []), *([] if backend is None else [f"run.backend={backend}"])]
    scenario = load_scenario(file, changes)
    if not quiet:  # before what takes seconds to import
        typer.echo(f"running {scenario.name}")
    if scenario.run.backend == "remote":
        from fedkd.deploy.submit import result_locations, run_remote

        if server is None or ca is None or token is None:
            raise FedkdError(
                "Expected --server, --ca and --token for backend 'remote'. Try the ca.crt and "
                "control.token of the server's folder."
            )
        note = _no_note if quiet else typer.echo
        with naming_lines(file, changes):
            submitted = run_remote(scenario, server, ca, token, note=note)
        for line in result_locations(submitted, server):
            typer.echo(line)
        return
    from fedkd.experiment.damage import explain_damage
    from fedkd.experiment.results import run_warnings
    from fedkd.experiment.runner import run_scenario
    from fedkd.progress import silent
    from fedkd.task import task_of

    quietly = silent() if quiet else nullcontext()
    with quietly, naming_lines(file, changes), explain_damage(scenario.folder()):
        finished = run_scenario(scenario, fresh=fresh, note=_no_note if quiet else typer.echo)
        task_of(scenario).print_table(finished.folder)
        for text in run_warnings(finished.seeds):
            typer.echo(f"warning  {text}", err=True)
    typer.echo(f"report   {finished.report}")
    for folder in finished.seeds:
        typer.echo(f"result   {folder.result}")


@app.command()
def check(
    file: ScenarioFile,
    overrides: Overrides = None,
) -> None:
    """Print what a scenario would do, without running it."""
    from fedkd.progress import waiting
    from fedkd.scenario.load import load_scenario, naming_lines

    scenario = load_scenario(file, overrides or [])
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    with waiting("reading the data"), naming_lines(file, overrides or []):
        from fedkd.report.plan_table import plan_text
        from fedkd.task import make_plan

        plan = make_plan(scenario)
    typer.echo(plan_text(plan, width))
    if scenario.sweep is not None and scenario.sweep.axes:
        from fedkd.sweep.plan import check_sweep
        from fedkd.sweep.points import SweepFile

        source = SweepFile(file, tuple(overrides or ()))
        typer.echo(f"sweep        {check_sweep(source, scenario, scenario.sweep, 2000).size}")


@app.command()
def scenarios() -> None:
    """List the scenarios that come with fedkd; `fedkd run NAME` runs one from anywhere."""
    from fedkd.scenario.load import example_scenarios

    files = example_scenarios()
    width = max(len(name) for name in files)
    for name, file in files.items():
        title = file.read_text(encoding="utf-8").partition("\n")[0].removeprefix("# ")
        typer.echo(f"{name:<{width}}  {title}")


@app.command()
def predict(
    run_folder: Annotated[Path, typer.Argument(metavar="RUN", help="run or student folder")],
    text: Annotated[list[str], typer.Argument(help="texts to label")],
    method: Annotated[str | None, typer.Option(help="method label; the first when absent")] = None,
    plugin: Annotated[
        list[Path] | None, typer.Option(help="file with a kind of model of your own")
    ] = None,
) -> None:
    """Label texts with a student."""
    from fedkd.progress import waiting

    with waiting("loading the student"):
        from fedkd.experiment.damage import explain_damage
        from fedkd.experiment.results import label_texts
        from fedkd.registry import use_plugins

        use_plugins(plugin or ())
        with explain_damage(run_folder):
            lines = label_texts(run_folder, text, method)
    for line in lines:
        typer.echo(line)


@app.command()
def report(
    run_folder: Annotated[Path, typer.Argument(metavar="RUN", help="folder of a configuration")],
) -> None:
    """Write summary.json and report.html again and print the table."""
    from fedkd.progress import waiting

    with waiting("writing the report"):
        from fedkd.experiment.damage import explain_damage
        from fedkd.experiment.results import configuration_folder
        from fedkd.task import task_of_results

        with explain_damage(run_folder):
            folder = configuration_folder(run_folder)
            task = task_of_results(folder)
            page = task.write_report(folder)
    with explain_damage(run_folder):
        task.print_table(folder)
    typer.echo(f"report   {page}")


@app.command()
def audit(
    run_folder: Annotated[
        Path, typer.Argument(metavar="RUN", help="run, configuration or seed folder")
    ],
    suspects: Annotated[int, typer.Option(help="most members tried of each party")] = 2000,
) -> None:
    """Attack what a finished run released: who was a member, which labels does a party hold?"""
    typer.echo(f"attacking what {run_folder} released")
    from fedkd.audit.run import audit_run, require_kept_promises
    from fedkd.experiment.damage import explain_damage
    from fedkd.report.audit import print_audit
    from fedkd.task import task_of_results

    with explain_damage(run_folder):
        audited = audit_run(run_folder, most=suspects, note=typer.echo)
    for folder, result in audited:
        print_audit(result.as_json())
        typer.echo(f"audit    {folder.root / 'audit.json'}")
    for configuration in dict.fromkeys(folder.root.parent for folder, _ in audited):
        typer.echo(f"report   {task_of_results(configuration).write_report(configuration)}")
    require_kept_promises(result for _, result in audited)


@app.command()
def ledger(
    run_folder: Annotated[Path, typer.Argument(metavar="RUN", help="run folder, or a party's own")],
    entries: Annotated[bool, typer.Option(help="print every entry, not only totals")] = False,
    party: Annotated[
        list[Path] | None, typer.Option(help="a party's ledger from another machine")
    ] = None,
    verify: Annotated[
        Path | None,
        typer.Option(metavar="KEYS", help="check signatures with the NAME.pub of this folder"),
    ] = None,
) -> None:
    """Print what left each party and what it cost; fail where the two sides differ."""
    from fedkd.experiment.damage import explain_damage
    from fedkd.experiment.results import ledger_folders
    from fedkd.privacy.ledger import ledger_of
    from fedkd.privacy.ledger_comparison import check_agreement, check_signatures, compare_ledgers
    from fedkd.report.ledger import print_ledger

    with explain_damage(run_folder):
        for folder in ledger_folders(run_folder):
            comparison = compare_ledgers(folder, party or ())
            typer.echo(f"{folder}")
            print_ledger(comparison, entries=entries)
            if verify is not None:
                for place in (folder, *(party or ())):
                    file = ledger_of(place) if place.is_dir() else place
                    signed, unsigned = check_signatures(file, verify)
                    typer.echo(f"{file}: {signed} lines signed by their parties, {unsigned} not")
            check_agreement(comparison)


app.command()(init)
app.command("list")(list_results)
app.command()(show)
app.command()(compare)
app.command()(calibrate)
app.command()(export)
app.command()(push)
app.command()(schema)
app.command()(sweep)


def _no_note(line: str) -> None:
    """Keep a line to itself."""


def main() -> None:
    """Run the command line; a user's mistake is one message, not a traceback."""
    os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
    # Figures go to files. A notebook's kernel names a backend here that only its own Python has.
    os.environ["MPLBACKEND"] = "agg"
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, TextIOWrapper):  # a character that a terminal lacks ends no run
            stream.reconfigure(errors="backslashreplace")
    try:
        app()
    except FedkdError as error:
        logger.debug("The command failed.", exc_info=True)
        typer.secho(f"fedkd: {error}", err=True, fg=typer.colors.RED)
        sys.exit(2)
    except OSError as error:
        if error.errno == errno.ENOSPC:
            told = "the disk is full. Try the same command with more room"
        elif error.errno in (errno.EACCES, errno.EPERM, errno.EROFS) and error.filename:
            told = f"{error.strerror}: {error.filename}. Try another place, or other permissions"
        else:
            raise
        typer.secho(f"fedkd: {told}", err=True)
        sys.exit(1)
    except SystemExit as end:
        if end.code == _INTERRUPTED:
            typer.secho("fedkd: stopped; the same command goes on from here", err=True)
        raise
