"""``fedkd calibrate``: a student whose probabilities are as high as they are right."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedkd.errors import ModelError, expected


def calibrate(
    run_folder: Annotated[Path, typer.Argument(metavar="STUDENT", help="student or run folder")],
    rows: Annotated[str, typer.Argument(metavar="DATA", help="file of labeled texts, new to it")],
    target: Annotated[
        Path | None, typer.Argument(help="folder to write; one beside the student when absent")
    ] = None,
    *,
    text: Annotated[str, typer.Option(help="column of the texts")] = "text",
    label: Annotated[str, typer.Option(help="column of the labels")] = "label",
    method: Annotated[str | None, typer.Option(help="method label; the first when absent")] = None,
) -> None:
    """Make a student as sure as it is right, by some labeled rows; its answers stay the same."""
    from fedkd.classification.calibrate import calibrate_student
    from fedkd.experiment.integrity import report_corruption
    from fedkd.experiment.results import find_student_dir
    from fedkd.task import task_from_student

    with report_corruption(run_folder):
        student = find_student_dir(run_folder, method)
        if task_from_student(student).name != "classification":
            relation = "be a classifier: there are no true topics"
            raise ModelError(expected("student", str(student), relation, "that of another run"))
        place = student if student.name else student.absolute()  # the folder `.` has no name
        folder = target or place.with_name(f"{place.name}-calibrated")
        sureness = calibrate_student(student, rows, folder, text, label)
    typer.echo(f"student  {folder}")
    typer.echo(
        f"It is right on {sureness.accuracy:.0%} of {sureness.num_samples} rows, and was "
        f"{sureness.confidence_before:.0%} sure of them; now {sureness.confidence_after:.0%}."
    )
