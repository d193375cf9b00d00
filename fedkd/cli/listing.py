"""``fedkd list`` and ``fedkd show``: which runs there are, and what one of them came to."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def list_results(
    folder: Annotated[Path, typer.Argument(help="folder of results")] = Path("runs"),
) -> None:
    """List the runs below a folder: how far each is, and its best method."""
    from fedkd.experiment.listing import distinguishing_settings, list_runs
    from fedkd.report.formatting import DASH
    from fedkd.report.terminal.table import print_table, print_text

    runs = list_runs(folder)
    if not runs:
        typer.echo(f"no runs in {folder}; `fedkd run quickstart` makes one")
        return
    rows = []
    for run in runs:
        seeds = f"{len(run.completed_seeds)}/{len(run.completed_seeds) + len(run.missing_seeds)}"
        seeds = DASH if run.state == "incompatible" else seeds
        rows.append([str(run.folder), run.state, seeds, *(run.best() or (DASH, DASH))])
    header = ["run", "state", "seeds", "best method", "metric"]
    print_table(header, rows, left=5, essential=(1, 4))
    if any(run.state == "incompatible" for run in runs):
        print_text("Incompatible runs were written by another version of fedkd and cannot be read.")
    different = {
        run: settings for run, settings in distinguishing_settings(runs).items() if settings
    }
    if different:
        typer.echo("\nWhat runs of one scenario differ in:")
    for place, settings in different.items():
        print_text(f"{place}  {settings}")


def show(
    run_folder: Annotated[Path, typer.Argument(metavar="RUN", help="folder of a run")],
) -> None:
    """Print what a run came to: its state, the result in words, and the table."""
    from fedkd.experiment.integrity import report_corruption
    from fedkd.experiment.listing import list_runs, read_run
    from fedkd.experiment.results import find_config_dir
    from fedkd.report.terminal.table import print_text
    from fedkd.task import task_from_results

    runs = list_runs(run_folder) if run_folder.is_dir() else ()
    begun = [run for run in runs if run.state != "incompatible"]
    if begun and not any(run.completed_seeds for run in begun):
        print_text(begun[-1].describe())
        typer.echo(f"\nfolder   {begun[-1].folder}")
        return
    with report_corruption(run_folder):
        folder = find_config_dir(run_folder)
        task, run = task_from_results(folder), read_run(folder)
        if run is not None:
            print_text(run.describe())
        for sentence in task.headline(task.load_metrics(folder)):
            print_text(sentence)
        typer.echo()
        task.print_table(folder)
    typer.echo(f"\nfolder   {folder}")
    if (folder / "report.html").is_file():
        typer.echo(f"report   {folder / 'report.html'}")
