"""Locate the students, reports and ledgers in a results directory."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedkd._utils.files import read_json, read_json_or_none
from fedkd.errors import ModelError, closest
from fedkd.models.serialization import check_model_format
from fedkd.run_directory import RunDirectory, completed_seeds, started_seeds
from fedkd.task import task_from_student

MAX_WARNINGS = 20


def predict_texts(run: Path, texts: Sequence[str], method: str | None = None) -> list[str]:
    """Return a student's predictions for texts, formatted for the terminal."""
    student = find_student_dir(run, method)
    return task_from_student(student).format_predictions(student, texts)


def find_student_dir(run: Path, method: str | None) -> Path:
    """Locate a method's student. Raise :class:`ModelError` if there is none.

    ``run`` is the directory of a student, a seed, a configuration (its first seed is used) or a
    scenario (its newest configuration is used).
    """
    if (run / "fedkd.json").is_file():
        check_model_format(run)
        return run
    seed = completed_seeds(run)[0]
    folder = seed.root / "student" if method is None else seed.student(method)
    if (folder / "fedkd.json").is_file():
        return folder
    methods = sorted(read_json(seed.result)["hashes"]["student"])
    raise ModelError(
        "This run has no student for the method $value.",
        key="method",
        value=method,
        suggestion=closest(str(method), methods),
        hint=f"Available methods: {', '.join(methods)}.",
    )


def find_config_dir(run: Path) -> Path:
    """Resolve a results path to the parent of its seed directories, preferring the newest run."""
    return completed_seeds(run)[0].root.parent


def run_warnings(seeds: Sequence[RunDirectory]) -> tuple[str, ...]:
    """Return the distinct data and runtime warnings of the seeds, up to ``MAX_WARNINGS``."""
    manifests = [read_json_or_none(seed.manifest) or {} for seed in seeds]
    texts = [text for manifest in manifests for text in manifest.get("warnings", ())]
    texts += [text for seed in seeds for text in seed.warnings()]
    distinct = tuple(dict.fromkeys(texts))
    more = len(distinct) - MAX_WARNINGS
    return (*distinct[:MAX_WARNINGS], *([f"and {more} more in the report"] if more > 0 else []))


def find_ledger_dirs(run: Path) -> list[Path]:
    """Return ``run`` if it contains a ledger, or else the seed directories under it that do."""
    for seed in started_seeds(run):
        seed.check_format()
    if (run / "ledger.jsonl").is_file():
        return [run]
    depths = (f"{'*/' * depth}ledger.jsonl" for depth in range(1, 6))
    folders = {file.parent for pattern in depths for file in run.glob(pattern)}
    return sorted(folder for folder in folders if folder.parent.name != "clients") or [run]
