"""``fedkd export``: export a trained student or a job."""

from pathlib import Path
from typing import Annotated

import typer

from fedkd.app.cli.arguments import MethodName, Overrides, StudentPath, ask
from fedkd.errors import ArgumentError, ScenarioError


def export(
    folder: StudentPath,
    file: Annotated[
        Path | None, typer.Argument(help="Output path. Defaults to a path in or next to RUN.")
    ] = None,
    *,
    onnx: Annotated[bool, typer.Option("--onnx", help="Export the student to ONNX.")] = False,
    method: MethodName = None,
    job: Annotated[
        bool, typer.Option("--job", help="Export a job for `fedkd deploy`, by default to job/.")
    ] = False,
    bounded: Annotated[
        bool | None,
        typer.Option("--bounded/--unbounded", help="The job's `algorithm.bounded`. Default: ask."),
    ] = None,
    overrides: Overrides = None,
) -> None:
    """Export a run's student to ONNX, or its settings as a job."""
    if job and (onnx or method):
        raise ScenarioError("$key cannot be combined with --onnx or --method.", key="--job")
    if not job and (overrides or bounded is not None):
        raise ScenarioError("--set, --bounded and --unbounded need $key.", key="--job")
    if job:
        _export_job(folder, file or Path("job"), bounded, overrides or [])
    elif onnx:
        typer.echo(_export_student(folder, file, method))
    else:
        raise ScenarioError("Pass $key or --job.", key="--onnx")


def _export_job(folder: Path, target: Path, bounded: bool | None, overrides: list[str]) -> None:
    from fedkd._utils.file_access import check_writable
    from fedkd.app.run.job_export import SETTINGS_FILE, describe_export, export_job
    from fedkd.federation.run_lookup import completed_seeds

    check_writable(target, is_dir=True)
    run = completed_seeds(folder)[0]
    typer.echo(f"run      {run.root}")
    try:
        notices = export_job(run, target, bounded=bounded, overrides=overrides)
    except ArgumentError as error:
        if error.key != "bounded":
            raise
        if error.code == "conflict":  # There is nothing to choose.
            error.hint = "Pass --unbounded."
            raise
        error.hint = None
        choices = "yes, which so few sites need, or no" if error.value else "yes or no"
        answer = ask(f"{error}\nBound the rounds? ({choices})")
        if answer not in ("y", "yes", "n", "no"):
            other = ", since nothing else limits so few sites" if error.value else " or --unbounded"
            raise ArgumentError(f"Pass $key{other}.", key="--bounded") from None
        notices = export_job(run, target, bounded=answer[0] == "y", overrides=overrides)
    typer.echo(describe_export(target, notices))
    names = " ".join(run.read_manifest().clients)
    options = f"--server HOST --job {target / SETTINGS_FILE}"
    typer.echo(f"Next: fedkd deploy invite server {names} {options}")


def _export_student(folder: Path, file: Path | None, method: str | None) -> str:
    from fedkd.app.run.integrity import report_corruption
    from fedkd.app.run.saved_students import find_student_dir
    from fedkd.app.run.task_type import task_from_student

    with report_corruption(folder):
        student = find_student_dir(folder, method)
        path = student if student.name else student.absolute()  # Path(".") has no name.
        target = file or path.with_name(f"{path.name}-onnx") / "model.onnx"
        return task_from_student(student).export_student(student, target)
