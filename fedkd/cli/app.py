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
from fedkd.cli.arguments import Overrides, ScenarioFile
from fedkd.cli.calibrate import calibrate
from fedkd.cli.compare import compare
from fedkd.cli.deploy import app as deploy_app
from fedkd.cli.export import export
from fedkd.cli.init import init
from fedkd.cli.listing import list_results, show
from fedkd.cli.push import push
from fedkd.cli.schema import schema
from fedkd.cli.sweep import sweep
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
    from fedkd.scenario.load import add_error_locations, load_scenario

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
        with add_error_locations(file, changes):
            submitted = run_remote(scenario, server, ca, token, log=note)
        for line in result_locations(submitted, server):
            typer.echo(line)
        return
    from fedkd._utils.progress import disable_progress
    from fedkd.experiment.integrity import report_corruption
    from fedkd.experiment.results import run_warnings
    from fedkd.experiment.runner import run_scenario
    from fedkd.task import get_task

    quietly = disable_progress() if quiet else nullcontext()
    with quietly, add_error_locations(file, changes), report_corruption(scenario.folder()):
        finished = run_scenario(scenario, fresh=fresh, log=_no_note if quiet else typer.echo)
        get_task(scenario).print_table(finished.folder)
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
    from fedkd._utils.progress import spinner
    from fedkd.scenario.load import add_error_locations, load_scenario

    scenario = load_scenario(file, overrides or [])
    width = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    with spinner("reading the data"), add_error_locations(file, overrides or []):
        from fedkd.report.terminal.plan import format_plan
        from fedkd.task import make_plan

        plan = make_plan(scenario)
    typer.echo(format_plan(plan, width))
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
    from fedkd._utils.progress import spinner

    with spinner("loading the student"):
        from fedkd.experiment.integrity import report_corruption
        from fedkd.experiment.results import predict_texts
        from fedkd.registry import load_plugins

        load_plugins(plugin or ())
        with report_corruption(run_folder):
            lines = predict_texts(run_folder, text, method)
    for line in lines:
        typer.echo(line)


@app.command()
def report(
    run_folder: Annotated[Path, typer.Argument(metavar="RUN", help="folder of a configuration")],
) -> None:
    """Write summary.json and report.html again and print the table."""
    from fedkd._utils.progress import spinner

    with spinner("writing the report"):
        from fedkd.experiment.integrity import report_corruption
        from fedkd.experiment.results import find_config_dir
        from fedkd.task import task_from_results

        with report_corruption(run_folder):
            folder = find_config_dir(run_folder)
            task = task_from_results(folder)
            page = task.write_report(folder)
    with report_corruption(run_folder):
        task.print_table(folder)
    typer.echo(f"report   {page}")


@app.command()
def audit(
    run_folder: Annotated[
        Path, typer.Argument(metavar="RUN", help="run, configuration or seed folder")
    ],
    max_members: Annotated[int, typer.Option(help="most members tried of each client")] = 2000,
) -> None:
    """Attack what a finished run released: who was a member, which labels does a client hold?"""
    typer.echo(f"attacking what {run_folder} released")
    from fedkd.audit.run import audit_run, check_no_violations
    from fedkd.experiment.integrity import report_corruption
    from fedkd.report.sections.audit import print_audit
    from fedkd.task import task_from_results

    with report_corruption(run_folder):
        audited = audit_run(run_folder, max_samples=max_members, log=typer.echo)
    for folder, result in audited:
        print_audit(result.to_dict())
        typer.echo(f"audit    {folder.root / 'audit.json'}")
    for configuration in dict.fromkeys(folder.root.parent for folder, _ in audited):
        typer.echo(f"report   {task_from_results(configuration).write_report(configuration)}")
    check_no_violations(result for _, result in audited)


@app.command()
def ledger(
    run_folder: Annotated[
        Path, typer.Argument(metavar="RUN", help="run folder, or a client's own")
    ],
    entries: Annotated[bool, typer.Option(help="print every entry, not only totals")] = False,
    client: Annotated[
        list[Path] | None, typer.Option(help="a client's ledger from another machine")
    ] = None,
    verify: Annotated[
        Path | None,
        typer.Option(metavar="KEYS", help="check signatures with the NAME.pub of this folder"),
    ] = None,
) -> None:
    """Print what left each client and what it cost; fail where the two sides differ."""
    from fedkd.experiment.integrity import report_corruption
    from fedkd.experiment.results import find_ledger_dirs
    from fedkd.privacy.ledger import get_ledger_path
    from fedkd.privacy.ledger_comparison import (
        check_ledgers_match,
        check_signatures,
        compare_ledgers,
    )
    from fedkd.report.terminal.ledger import print_ledger

    with report_corruption(run_folder):
        for folder in find_ledger_dirs(run_folder):
            comparison = compare_ledgers(folder, client or ())
            typer.echo(f"{folder}")
            print_ledger(comparison, entries=entries)
            if verify is not None:
                for place in (folder, *(client or ())):
                    file = get_ledger_path(place) if place.is_dir() else place
                    signed, unsigned = check_signatures(file, verify)
                    typer.echo(f"{file}: {signed} lines signed by their clients, {unsigned} not")
            check_ledgers_match(comparison)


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
