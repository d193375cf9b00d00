"""``fedkd export``: a run's figures, or a student, as files for other programs."""

from __future__ import annotations

from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fedkd.errors import DataError, ScenarioError, expected

if TYPE_CHECKING:
    from fedkd.report.summary import Summary


class ExportFormat(StrEnum):
    """What the figures of a run can be written as."""

    CSV = "csv"
    PARQUET = "parquet"
    LATEX = "latex"
    SVG = "svg"
    PDF = "pdf"
    MLFLOW = "mlflow"
    TENSORBOARD = "tensorboard"
    WANDB = "wandb"


def export(
    folder: Annotated[Path, typer.Argument(metavar="RUN", help="run or student folder")],
    file: Annotated[
        Path | None,
        typer.Argument(help="what to write; a file in that folder or beside it when absent"),
    ] = None,
    *,
    to: Annotated[
        ExportFormat | None, typer.Option(help="figures of a run: tables, a drawing, or a tracker")
    ] = None,
    onnx: Annotated[
        bool, typer.Option("--onnx", help="its student, as a graph that gives label probabilities")
    ] = False,
    method: Annotated[
        str | None, typer.Option(help="whose student (--onnx); the first when absent")
    ] = None,
) -> None:
    """Write the figures of a run, or a student, for other programs and languages."""
    if onnx and to is not None:
        relation = "not be given with --onnx, which writes the student"
        raise ScenarioError(expected("--to", str(to), relation, "one after the other"))
    if to is not None:
        typer.echo(_export_figures(folder, file, to))
    elif onnx:
        typer.echo(_export_student(folder, file, method))
    else:
        names = ", ".join(ExportFormat)
        remedy = f"one of {names}, or --onnx for the student"
        raise ScenarioError(expected("--to", None, "be given", remedy))


def _export_student(folder: Path, file: Path | None, method: str | None) -> str:
    from fedkd.experiment.integrity import report_corruption
    from fedkd.experiment.results import find_student_dir
    from fedkd.task import task_from_student

    with report_corruption(folder):
        student = find_student_dir(folder, method)
        place = student if student.name else student.absolute()  # the folder `.` has no name
        target = file or place.with_name(f"{place.name}-onnx") / "model.onnx"
        return task_from_student(student).export_student(student, target)


def _export_figures(run_folder: Path, file: Path | None, to: ExportFormat) -> str:
    """Write the figures of a run; return a line that names the file."""
    from fedkd._utils.files import check_writable
    from fedkd.experiment.integrity import report_corruption
    from fedkd.experiment.trackers import TRACKERS, student_records

    with report_corruption(run_folder):
        folder, figures = _read_figures(run_folder)
        records = student_records(folder, figures) if to in TRACKERS else ()
    if to in TRACKERS:
        place = file or folder / to
        check_writable(place, is_dir=True)
        return f"records  {place}  ({TRACKERS[to](records, place)})"
    target = file or folder / f"metrics.{'tex' if to is ExportFormat.LATEX else to}"
    check_writable(target)
    _write_figures(figures, target, to)
    return f"figures  {target}"


def _read_figures(run_folder: Path) -> tuple[Path, Summary]:
    """Return the folder and the figures of a finished configuration; refuse anything else."""
    from fedkd.experiment.listing import read_run
    from fedkd.experiment.results import find_config_dir
    from fedkd.task import task_from_results

    if (run_folder / "fedkd.json").is_file():
        relation = "be a run, for a student alone has no figures over seeds"
        remedy = "the folder of its run, or --onnx"
        raise DataError(expected("folder", str(run_folder), relation, remedy))
    folder = find_config_dir(run_folder)
    run = read_run(folder)
    if run is not None and run.state == "running":
        relation = (
            f"be finished: a process works on it, {len(run.completed_seeds)} seeds are complete"
        )
        raise DataError(expected("run", str(run_folder), relation, "again once it has ended"))
    return folder, task_from_results(folder).load_metrics(folder)


def _write_figures(metrics: Summary, target: Path, to: ExportFormat) -> None:
    from fedkd._utils.files import write_text
    from fedkd.report.export.tables import latex_table, write_csv, write_parquet

    if to is ExportFormat.CSV:
        write_csv(metrics, target)
    elif to is ExportFormat.PARQUET:
        write_parquet(metrics, target)
    elif to is ExportFormat.LATEX:
        write_text(target, latex_table(metrics))
    else:
        from fedkd.report.export.figures import write_figure

        write_figure(metrics, target, to)
