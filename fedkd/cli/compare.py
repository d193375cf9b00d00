"""``fedkd compare``: students of several runs, seed by seed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer


def compare(
    run_folders: Annotated[
        list[Path], typer.Argument(metavar="RUN RUN…", help="folders of runs on the same data")
    ],
    output: Annotated[
        Path | None, typer.Option(help="page to write; comparison.html above the runs when absent")
    ] = None,
    latex: Annotated[
        Path | None, typer.Option(metavar="FILE", help="write a table for a paper too")
    ] = None,
) -> None:
    """Compare runs with the first one: differences paired by seed, and which may be chance."""
    from fedkd._utils.files import check_writable
    from fedkd.experiment.integrity import report_corruption

    # A shell writes out runs/NAME/* with the pages, and the page of a sweep, beside the runs.
    folders = [f for f in run_folders if not (f.is_file() or (f / "sweep.json").is_file())]
    for file in filter(None, (output, latex)):
        check_writable(file)
    with report_corruption(*folders):
        _compare(folders, output, latex)


def _compare(run_folders: list[Path], output: Path | None, latex: Path | None) -> None:
    """Print the comparison and write its page, and the table where it is asked for."""
    from fedkd._utils.files import write_text
    from fedkd.experiment.comparison import compare_settings, load_runs
    from fedkd.report.comparison import compare_runs, merge_metrics
    from fedkd.report.comparison_page import comparison_page, print_comparison
    from fedkd.report.export.tables import latex_table
    from fedkd.report.formatting import join_words, shorten

    runs = load_runs(run_folders)
    students, settings = compare_runs(runs), compare_settings(runs)
    folders = {run.name: run.results[0].folder.root.parent for run in runs}
    for run in runs:
        typer.echo(f"{run.name}  {folders[run.name]}, seeds {join_words(run.metrics.seeds)}")
    for setting in settings:
        values = zip(folders, setting.values, strict=True)
        shown = ", ".join(f"{name} {shorten(value, 30)}" for name, value in values)
        typer.echo(f"   {setting.key}: {shown}")
    typer.echo()
    print_comparison(runs, students)
    above = os.path.commonpath([folder.resolve().parent for folder in folders.values()])
    file = output or Path(os.path.relpath(above)) / "comparison.html"
    names = {name: str(folder) for name, folder in folders.items()}
    write_text(
        file,
        comparison_page(runs, students, [(s.key, *s.values) for s in settings], names),
    )
    if latex is not None:
        write_text(latex, latex_table(merge_metrics(runs)))
        typer.echo(f"table    {latex}")
    typer.echo(f"report   {file}")
