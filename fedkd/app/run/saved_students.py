"""Find and load a saved student, without importing what runs or reports on a federation."""

from pathlib import Path

from fedkd._utils.file_access import check_access, is_file
from fedkd._utils.files import read_json
from fedkd.errors import ModelError, closest
from fedkd.models.completeness import check_complete, is_model_dir
from fedkd.models.student import Student

# ruff: noqa: PLC0415  # Imports are most of the time to a saved student's first answer.


def find_student_dir(run: Path, method: str | None) -> Path:
    """Locate a method's student. Raise :class:`ModelError` unless there is a complete one.

    ``run`` is the directory of a student, a seed, a configuration (its first seed is used) or a
    scenario (the run that the user last ran is used), or that of a deployed client.
    """
    check_access(run)
    if not is_model_dir(run) and _is_client(run):
        run /= "student"
        if not run.is_dir():
            hint = "Once a job has completed, run `fedkd deploy fetch DIR`."
            raise ModelError("This client has no student yet.", code="no_student", hint=hint)
    if is_model_dir(run):
        check_complete(run)
        return run
    from fedkd.federation.run_lookup import completed_seeds

    seed = completed_seeds(run)[0]
    seed.require_student()
    folder = seed.main_student if method is None else seed.student(method)
    if is_model_dir(folder):
        check_complete(folder)
        return folder
    methods = sorted(read_json(seed.result)["hashes"]["student"])
    raise ModelError(
        "This run has no student for the method $value.",
        key="method",
        value=method,
        suggestion=closest(str(method), methods),
        hint=f"Available methods: {', '.join(methods)}.",
    )


def choose_site_model(folder: Path) -> tuple[Path, str]:
    """Return what predicts for ``folder``, and for a deployed client, a line that names it.

    A client's personalized model is better on its own data, but may be left from an earlier job.
    """
    check_access(folder)
    if not _is_client(folder):
        return folder, ""
    from fedkd.federation.deployment_settings import MODEL_LINK

    student = find_student_dir(folder, None)
    model = folder / MODEL_LINK
    if model.is_dir() and model.resolve().name == student.resolve().name:
        return model, f"{model}, personalized for this site. The shared student is {student}."
    return student, f"{student}, the shared student. This site has not personalized it."


def _is_client(folder: Path) -> bool:
    from fedkd.federation.deployment_settings import CLIENT_FILE

    return is_file(folder / CLIENT_FILE)


def is_topic_model(folder: Path) -> bool:
    """Return whether a saved student is a topic model. Its loader reports any missing files."""
    try:
        return bool(read_json(folder / "fedkd.json")["kind"] == "topics")
    except OSError, ValueError, KeyError, TypeError:
        return False


def read_student(folder: Path) -> Student:
    """Load the student in a directory, for inference."""
    if is_topic_model(folder):
        from fedkd.topics.topic_model import load_topic_model

        return load_topic_model(folder)
    from fedkd.distillation.classifier import TrainedClassifier

    return TrainedClassifier.load(folder)
