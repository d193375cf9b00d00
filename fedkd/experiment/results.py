"""Finds students, reports and ledgers among results, and labels texts with a student."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.files import read_json, read_json_or_none
from fedkd.errors import ModelError, expected, one_of
from fedkd.models.serialization import check_model_format
from fedkd.run_directory import RunDirectory, completed_seeds, started_seeds
from fedkd.task import task_from_student

MAX_WARNINGS = 20


def predict_texts(run: Path, texts: Sequence[str], method: str | None = None) -> list[str]:
    """Return what a method's student says of each text, in lines for the terminal.

    ``run`` is a student's folder, a seed's, a configuration's (its first seed) or a scenario's
    (its newest configuration). Raises :class:`ModelError` where there is no such student.
    """
    student = find_student_dir(run, method)
    return task_from_student(student).format_predictions(student, texts)


def find_student_dir(run: Path, method: str | None) -> Path:
    """Return the folder of a student."""
    if (run / "fedkd.json").is_file():
        check_model_format(run)
        return run
    seed = completed_seeds(run)[0]
    folder = seed.root / "student" if method is None else seed.student(method)
    if (folder / "fedkd.json").is_file():
        return folder
    methods = sorted(read_json(seed.result)["hashes"]["student"])
    relation = "be a student of this run"
    raise ModelError(expected("method", method, relation, one_of(str(method), methods)))


def find_config_dir(run: Path) -> Path:
    """Return the directory of a configuration, which holds its report.

    ``run`` is that folder, one below it, or the scenario's above, of which the newest is taken.
    """
    return completed_seeds(run)[0].root.parent


def run_warnings(seeds: Sequence[RunDirectory]) -> tuple[str, ...]:
    """Return once what looked odd in the data of any of these seeds, or went wrong; not all."""
    layouts = [read_json_or_none(seed.manifest) or {} for seed in seeds]
    texts = [text for layout in layouts for text in layout.get("warnings", ())]
    texts += [text for seed in seeds for text in seed.warnings()]
    distinct = tuple(dict.fromkeys(texts))
    more = len(distinct) - MAX_WARNINGS
    return (*distinct[:MAX_WARNINGS], *([f"and {more} more, in the report"] if more > 0 else []))


def find_ledger_dirs(run: Path) -> list[Path]:
    """Return the folders with a ledger below ``run``: itself, or every seed's under it."""
    for seed in started_seeds(run):
        seed.check_format()
    if (run / "ledger.jsonl").is_file():
        return [run]
    depths = (f"{'*/' * depth}ledger.jsonl" for depth in range(1, 6))
    folders = {file.parent for pattern in depths for file in run.glob(pattern)}
    return sorted(folder for folder in folders if folder.parent.name != "clients") or [run]
