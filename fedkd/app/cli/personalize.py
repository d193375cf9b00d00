"""``fedkd personalize``: adapt a student to one client, and show what that client gains."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer


def personalize(
    folder: Annotated[
        Path, typer.Argument(help="A deployed client's directory, or a simulated run.")
    ],
    target: Annotated[Path, typer.Argument(help="Output directory.")] = Path("personalized"),
    *,
    client: Annotated[str | None, typer.Option(help="Name of the simulated client.")] = None,
    student: Annotated[
        Path | None, typer.Option(help="A saved student. Defaults to the newest received one.")
    ] = None,
) -> None:
    """Adapt the student to one client and compare it with that client's own model, locally."""
    from fedkd.app.experiment.results import find_student_dir
    from fedkd.app.report.sites import summarize_sites
    from fedkd.app.report.sites_text import print_site
    from fedkd.app.report.terminal.table import print_notes
    from fedkd.app.tasks.classification.personalize import find_client, personalize_client

    files = find_client(folder, client, student and find_student_dir(student, None))
    result, comparison = personalize_client(files, target)
    sites = summarize_sites([comparison], result.class_names)
    assert sites is not None
    print_site(sites)
    if sites.is_continuous and files.test_target is None:
        print_notes("Errors are measured against the value of each sample's bin.")
    print_notes(f"{result.describe()} Nothing was released.")
    typer.echo(f"student  {target}")
