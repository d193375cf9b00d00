"""``fedkd calibrate``: a temperature and intercepts for a trained student, from labels."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from fedkd.app.cli.arguments import MethodName, StudentPath
from fedkd.errors import ModelError


def calibrate(
    run_folder: StudentPath,
    data: Annotated[str, typer.Argument(help="Labeled validation data not used in training.")],
    target: Annotated[
        Path | None, typer.Argument(help="Output directory. Defaults to STUDENT-calibrated.")
    ] = None,
    *,
    text: Annotated[str | None, typer.Option(help="Text column, if not the run's.")] = None,
    label: Annotated[str | None, typer.Option(help="Label column, if not the run's.")] = None,
    method: MethodName = None,
) -> None:
    """Fit a student's temperature and intercepts to a random sample of labeled data."""
    from fedkd.app.experiment.integrity import report_corruption
    from fedkd.app.experiment.results import find_student_dir
    from fedkd.app.tasks.classification.calibrate import calibrate_student
    from fedkd.app.tasks.task_type import task_from_student

    with report_corruption(run_folder):
        student = find_student_dir(run_folder, method)
        if task_from_student(student).name != "classification":
            message = "Only classifiers can be calibrated, but $value is a topic model."
            raise ModelError(message, key="student", value=str(student))
        path = student if student.name else student.absolute()  # Path(".") has no name.
        folder = target or path.with_name(f"{path.name}-calibrated")
        result, warnings = calibrate_student(student, data, folder, text, label)
    for warning in warnings:
        typer.echo(f"warning  {warning}", err=True)
    typer.echo(f"student  {folder}")
    typer.echo(
        f"Accuracy is {result.accuracy:.0%} on {result.num_samples} samples. Mean confidence "
        f"changed from {result.confidence_before:.0%} to {result.confidence_after:.0%}."
    )
