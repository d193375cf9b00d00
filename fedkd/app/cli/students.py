"""``fedkd calibrate`` and ``fedkd personalize``: adapt a trained student to labeled data."""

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
    from fedkd.app.run.calibrate import calibrate_student
    from fedkd.app.run.integrity import report_corruption
    from fedkd.app.run.saved_students import find_student_dir
    from fedkd.app.run.task_type import task_from_student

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


def personalize(
    folder: Annotated[
        Path, typer.Argument(help="A deployed client's directory, or a simulated run.")
    ],
    target: Annotated[Path, typer.Argument(help="Output directory.")] = Path("personalized"),
    *,
    client: Annotated[str | None, typer.Option(help="Name of the simulated client.")] = None,
    student: Annotated[
        Path | None, typer.Option(help="A saved student. Defaults to the client's current one.")
    ] = None,
) -> None:
    """Adapt the student to one client and compare it with that client's own model, locally."""
    from fedkd.app.deploy.students.personalize import describe_gain, find_client, personalize_client
    from fedkd.app.report.site_summary import summarize_sites
    from fedkd.app.report.sites_text import print_site
    from fedkd.app.report.terminal.table import print_notes
    from fedkd.app.run.saved_students import find_student_dir

    files = find_client(folder, client, student and find_student_dir(student, None))
    result, comparison = personalize_client(files, target)
    sites = summarize_sites([comparison], result.class_names)
    assert sites is not None
    print_notes(describe_gain(comparison, result.class_names), "")
    print_site(sites)
    if sites.is_continuous and files.test_target is None:
        print_notes("Errors are measured against the value of each sample's bin.")
    print_notes(f"{result.describe()} Nothing was released.")
    typer.echo(f"student  {target}")
