"""``fedkd list`` and ``fedkd show``: browse runs and their results."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedkd.app.cli.arguments import RunPath


def list_results(
    folder: Annotated[Path, typer.Argument(help="Results directory.")] = Path("runs"),
) -> None:
    """List the runs in a directory with their progress and best method."""
    from fedkd.app.experiment.listing import distinguishing_settings, list_runs
    from fedkd.app.report.formatting import DASH
    from fedkd.app.report.terminal.table import print_table, print_text

    runs = list_runs(folder)
    if not runs:
        typer.echo(f"No runs in {folder}. Create one with `fedkd run quickstart`.")
        return
    rows = []
    for run in runs:
        seeds = f"{len(run.completed_seeds)}/{len(run.completed_seeds) + len(run.missing_seeds)}"
        seeds = DASH if run.state == "incompatible" else seeds
        rows.append([str(run.folder), run.state, seeds, *(run.best() or [DASH] * 3)])
    header = ["run", "state", "seeds", "best method", "metric", "ε"]
    print_table(header, rows, left=5)
    if any(run.state == "incompatible" for run in runs):
        print_text("Incompatible runs were written by another version of fedkd and cannot be read.")
    differences = {path: text for path, text in distinguishing_settings(runs).items() if text}
    if differences:
        typer.echo("\nSettings that differ between runs of the same scenario:")
    for path, text in differences.items():
        print_text(f"{path}  {text}")


def show(run_folder: RunPath) -> None:
    """Print a run's status, rounds, summary and all metrics of all models."""
    from fedkd.app.experiment.listing import RunInfo, list_runs, read_run
    from fedkd.app.experiment.results import open_results
    from fedkd.app.report.summary_text import print_metrics
    from fedkd.app.report.terminal.table import print_text

    def print_status(run: RunInfo) -> None:
        for line in (run.describe(), *run.describe_rounds()):
            print_text(line)

    runs = list_runs(run_folder) if run_folder.is_dir() else ()
    started = [run for run in runs if run.state != "incompatible"]
    if started and not any(run.completed_seeds for run in started):
        print_status(started[-1])
        typer.echo(f"\nresults  {started[-1].folder}")
        return
    with open_results(run_folder) as (task, folder):
        if run := read_run(folder):
            print_status(run)
        summary = task.load_metrics(folder)
        for sentence in task.headline(summary):
            print_text(sentence)
        typer.echo()
        print_metrics(summary)
    typer.echo(f"\nresults  {folder}")
    if (folder / "report.html").is_file():
        typer.echo(f"report   {folder / 'report.html'}")
    for other in started:
        if other.state == "running" and other.folder.resolve() != folder.resolve():
            typer.echo(f"\nrunning  {other.folder}")
            print_status(other)
