"""``fedkd export``: export a run's metrics or a trained student."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from fedkd.app.cli.arguments import MethodName, StudentPath
from fedkd.errors import DataError, ScenarioError


class ExportFormat(StrEnum):
    """Output formats for the plot of a run."""

    SVG = "svg"
    PDF = "pdf"


def export(
    folder: StudentPath,
    file: Annotated[
        Path | None, typer.Argument(help="Output path. Defaults to a path in or next to RUN.")
    ] = None,
    *,
    to: Annotated[str | None, typer.Option(help="Plot the metrics as svg or pdf.")] = None,
    onnx: Annotated[bool, typer.Option("--onnx", help="Export the student to ONNX.")] = False,
    method: MethodName = None,
) -> None:
    """Export metrics as a plot, or export a student to ONNX."""
    if onnx and to is not None:
        raise ScenarioError("$key cannot be combined with --onnx.", key="--to", value=str(to))
    if to is not None:
        typer.echo(_export_metrics(folder, file, _parse_format(to)))
    elif onnx:
        typer.echo(_export_student(folder, file, method))
    else:
        hint = f"Available formats: {', '.join(ExportFormat)}."
        raise ScenarioError("Either $key FORMAT or --onnx is required.", key="--to", hint=hint)


def _parse_format(name: str) -> ExportFormat:
    try:
        return ExportFormat(name)
    except ValueError:
        raise ScenarioError(
            f"$key must be {' or '.join(ExportFormat)}, but it is $value.",
            key="--to",
            value=name,
            hint="For a table, read the run's summary.json, or call "
            "`fedkd.run(SCENARIO).seed_metrics.to_csv(FILE)`, which reuses a finished run.",
        ) from None


def _export_student(folder: Path, file: Path | None, method: str | None) -> str:
    from fedkd.app.experiment.integrity import report_corruption
    from fedkd.app.experiment.results import find_student_dir
    from fedkd.app.tasks.task_type import task_from_student

    with report_corruption(folder):
        student = find_student_dir(folder, method)
        path = student if student.name else student.absolute()  # Path(".") has no name.
        target = file or path.with_name(f"{path.name}-onnx") / "model.onnx"
        return task_from_student(student).export_student(student, target)


def _export_metrics(run_folder: Path, file: Path | None, to: ExportFormat) -> str:
    from fedkd._utils.files import check_writable
    from fedkd.app.experiment.listing import is_running
    from fedkd.app.experiment.results import open_results
    from fedkd.app.report.export.figures import write_figure

    if (run_folder / "fedkd.json").is_file():
        message = "$value is a student directory, which has no metrics to export."
        hint = "Pass the run directory, or use --onnx to export the student."
        raise DataError(message, key="folder", value=str(run_folder), hint=hint)
    with open_results(run_folder) as (task, folder):
        if is_running(folder):
            message = "The run $value is still in progress."
            hint = "Wait for it to finish."
            raise DataError(message, key="run", value=str(run_folder), hint=hint)
        metrics = task.load_metrics(folder)
    target = file or folder / f"metrics.{to}"
    check_writable(target)
    write_figure(metrics, target, to)
    return f"metrics  {target}"
