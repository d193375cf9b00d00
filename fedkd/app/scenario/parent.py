"""The students that ``run.parent`` names, which are among a simulation's inputs."""

from pathlib import Path

from fedkd._utils.file_access import check_access
from fedkd._utils.files import list_files, read_json_or_none
from fedkd.errors import FedkdError, ScenarioError
from fedkd.federation.deployment_settings import CLIENT_FILE
from fedkd.federation.run_directory import RunDirectory
from fedkd.federation.run_lookup import completed_seeds
from fedkd.models.completeness import check_complete, is_model_dir

KEY = "run.parent"


def parent_error(message: str, key: str, value: object, hint: str) -> ScenarioError:
    """Build the refusal of a parent that a run cannot update."""
    return ScenarioError(message, key=key, value=value, code="parent_mismatch", hint=hint)


def parent_students(path: str) -> dict[int, Path]:
    """Return the main student of each seed of a run, or a saved student or a client's as seed -1.

    Raises:
        FedkdError: If the path has no complete classifier.
    """
    folder = Path(path).expanduser()
    check_access(folder, KEY)
    if (folder / CLIENT_FILE).is_file():
        folder /= "student"
    if is_model_dir(folder):
        students = {-1: folder}
    else:
        try:
            seeds = completed_seeds(folder)
        except FedkdError as error:
            error.key = error.key or KEY
            raise
        for seed in seeds:
            seed.require_student()
        students = {
            int(seed.root.name) if seed.root.name.isdecimal() else -1: seed.main_student
            for seed in seeds
        }
    for student in students.values():
        check_complete(student)
        if (read_json_or_none(student / "fedkd.json") or {}).get("kind") == "topics":
            message = "$key is $value, a topic model, but only a classifier can be updated."
            raise parent_error(message, KEY, path, "Omit it.")
    return students


def find_run(student: Path) -> RunDirectory | None:
    """Return the finished run that has trained a student, unless it was saved elsewhere."""
    runs = (RunDirectory(folder) for folder in student.resolve().parents[1:4:2])
    return next((run for run in runs if run.done and run.manifest.is_file()), None)


def pin_parent(path: str) -> str:
    """Return a path that keeps its meaning. ``runs/NAME`` will stand for the new run instead."""
    students = parent_students(path)
    first = next(iter(students.values()))
    return str(first.resolve() if len(students) == 1 else first.parent.parent.resolve())


def parent_files(path: str) -> dict[str, Path]:
    """List the files that identify a parent, under names that do not depend on where it is."""
    files = {}
    students = parent_students(path)
    for seed, student in students.items():
        prefix = f"parent of seed {seed}" if len(students) > 1 else "parent"
        for file in list_files([student.resolve()]).values():
            files[f"{prefix}: {file.relative_to(student.resolve())}"] = file
    return files
