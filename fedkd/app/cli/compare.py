"""``fedkd compare``: paired comparison of the students of several runs."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

import typer


def compare(
    run_folders: Annotated[
        list[Path], typer.Argument(metavar="RUN RUN…", help="Run directories with the same data.")
    ],
    output: Annotated[
        Path | None, typer.Option(help="HTML output. Defaults to comparison.html next to the runs.")
    ] = None,
) -> None:
    """Compare runs against the first one, with significance tests paired by seed."""
    from fedkd._utils.files import check_writable
    from fedkd.app.experiment.integrity import report_corruption

    # A glob such as runs/NAME/* also matches reports and sweep directories.
    folders = [f for f in run_folders if not (f.is_file() or (f / "sweep.json").is_file())]
    if output is not None:
        check_writable(output)
    with report_corruption(*folders):
        _compare(folders, output)


def _compare(run_folders: list[Path], output: Path | None) -> None:
    from fedkd._utils.files import write_text
    from fedkd.app.experiment.comparison import compare_settings, load_runs, shareable_settings
    from fedkd.app.report.comparison import compare_runs
    from fedkd.app.report.comparison_page import comparison_page, print_comparison
    from fedkd.app.report.formatting import join_words, shorten

    runs = load_runs(run_folders)
    students = compare_runs(runs)
    settings = compare_settings(runs)
    folders = {run.name: run.results[0].folder.root.parent for run in runs}
    for run in runs:
        typer.echo(f"{run.name}  {folders[run.name]}, seeds {join_words(run.metrics.seeds)}")
    for key, row in settings.items():
        values = zip(folders, row, strict=True)
        shown = ", ".join(f"{name} {shorten(value, 30)}" for name, value in values)
        typer.echo(f"   {key}: {shown}")
    typer.echo()
    print_comparison(runs, students)
    common_parent = os.path.commonpath([folder.resolve().parent for folder in folders.values()])
    file = output or Path(os.path.relpath(common_parent)) / "comparison.html"
    names = {run.name: f"{run.metrics.scenario}/{folders[run.name].name}" for run in runs}
    rows = [(key, *row) for key, row in shareable_settings(runs).items()]
    write_text(file, comparison_page(runs, students, rows, names))
    typer.echo(f"report   {file}")
