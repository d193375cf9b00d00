"""Finds students, reports and ledgers among results, and labels texts with a student."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from fedkd.errors import DataError, ModelError, expected, one_of
from fedkd.files import read_json, read_json_or_none
from fedkd.lazy import LazyModule
from fedkd.models.model_card import check_model_format
from fedkd.run_folder import RunFolder, finished_seeds, started_seeds
from fedkd.task import task_of_student

if TYPE_CHECKING:
    from fedkd.report import sweep
else:
    sweep = LazyModule("fedkd.report.sweep")

MOST_WARNINGS = 20


def label_texts(run: Path, texts: Sequence[str], method: str | None = None) -> list[str]:
    """Return what a method's student says of each text, in lines for the terminal.

    ``run`` is a student's folder, a seed's, a configuration's (its first seed) or a scenario's
    (its newest configuration). Raises :class:`ModelError` where there is no such student.
    """
    student = student_folder(run, method)
    return task_of_student(student).prediction_lines(student, texts)


def student_folder(run: Path, method: str | None) -> Path:
    """Return the folder of a student."""
    if (run / "fedkd.json").is_file():
        check_model_format(run)
        return run
    try:
        seed = finished_seeds(run)[0]
    except DataError:
        single_configuration(run)  # says so where there are several
        raise
    folder = seed.root / "student" if method is None else seed.student(method)
    if (folder / "fedkd.json").is_file():
        return folder
    methods = sorted(read_json(seed.result)["hashes"]["student"])
    relation = "be a student of this run"
    raise ModelError(expected("method", method, relation, one_of(str(method), methods)))


def configuration_folder(run: Path) -> Path:
    """Return the folder that holds a report: a configuration's, or that of a sweep.

    ``run`` is that folder, one below it, or the scenario's above, of which the newest is taken.
    """
    return sweep.sweep_folder(run) or finished_seeds(run)[0].root.parent


def single_configuration(run: Path, arms: str = "one") -> Path:
    """Return the folder of one configuration, as :func:`configuration_folder` finds it.

    Raises :class:`DataError` for a sweep, and says how many of its ``arms`` to take instead.
    """
    folder = configuration_folder(run)
    if sweep.is_sweep(folder):
        remedy = f"{arms} of its arms; `fedkd list {folder}` shows them"
        raise DataError(expected("run", str(run), "be one configuration", remedy))
    return folder


def run_warnings(seeds: Sequence[RunFolder]) -> tuple[str, ...]:
    """Return once what looked odd in the data of any of these seeds, or went wrong; not all."""
    layouts = [read_json_or_none(seed.manifest) or {} for seed in seeds]
    texts = [text for layout in layouts for text in layout.get("warnings", ())]
    texts += [text for seed in seeds for text in seed.warnings()]
    distinct = tuple(dict.fromkeys(texts))
    more = len(distinct) - MOST_WARNINGS
    return (*distinct[:MOST_WARNINGS], *([f"and {more} more, in the report"] if more > 0 else []))


def ledger_folders(run: Path) -> list[Path]:
    """Return the folders with a ledger below ``run``: itself, or every seed's under it."""
    for seed in started_seeds(run):
        seed.check_format()
    if (run / "ledger.jsonl").is_file():
        return [run]
    depths = (f"{'*/' * depth}ledger.jsonl" for depth in range(1, 6))
    folders = {file.parent for pattern in depths for file in run.glob(pattern)}
    return sorted(folder for folder in folders if folder.parent.name != "parties") or [run]
