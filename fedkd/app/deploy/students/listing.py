"""The files of a completed job's students, as the server offers them to its clients."""

from pathlib import Path
from typing import Annotated

from pydantic import AwareDatetime, BaseModel, Field, NonNegativeInt

from fedkd._utils.file_hashes import hash_file
from fedkd.app.deploy.status import JobStatus
from fedkd.errors import DeployError
from fedkd.federation.protocol.job import JobId
from fedkd.federation.run_directory import MODEL_DIR, RunDirectory

LATEST = "latest"  # in place of a job's ID
MAX_WARNINGS = 50
CHUNK_BYTES = 4_000_000  # This fits the smallest `max_message_mb`.
# No pickles, code, hidden files or parent directories.
_NAME = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,99}"
_SUFFIXES = ("safetensors", "skops", "json", "md", "txt", "model", "spm", "codes", "jinja")
FileName = Annotated[str, Field(pattern=rf"^({_NAME}/){{0,4}}{_NAME}\.({'|'.join(_SUFFIXES)})$")]
RunName = Annotated[str, Field(pattern=f"^{_NAME}$")]


class ListedFile(BaseModel):
    """The size in bytes and the hash of one file."""

    size: NonNegativeInt
    sha256: str


Files = Annotated[dict[FileName, ListedFile], Field(max_length=200)]


class Listing(BaseModel):
    """The files of each run's student, by the name of the run. The main student comes first.

    ``latest_submitted`` is the time of submission of the server's newest completed job, and
    ``warnings`` are this job's shortfalls and warnings.
    """

    job: JobId
    students: dict[RunName, Files] = Field(min_length=1, max_length=1000)
    latest_submitted: AwareDatetime
    warnings: list[str] = Field([], max_length=MAX_WARNINGS)


def student_dirs(folder: Path, job: JobStatus) -> dict[str, Path]:
    """Return a job's students in the server's directory, by the name of their run.

    Raises:
        DeployError: If the job is unfinished, was deleted or has no global student.
    """
    if job.state != "completed":
        message = f"Job $value has no student, since its state is {job.state!r}."
        hint = "Try again once it has completed."
        raise DeployError(message, key="JOB", value=job.id, code="unfinished", hint=hint)
    runs = [RunDirectory(folder / run) for run in job.runs]
    if not all(run.done for run in runs):
        message = "The server no longer has the directory of job $value."
        hint = "Restore it from a backup, or choose another job."
        raise DeployError(message, key="JOB", value=job.id, code="no_student", hint=hint)
    students = {run.root.name: run.main_student for run in runs}
    if not all(student.is_dir() for student in students.values()):
        message = "Job $value has no global student."
        hint = f"Any model of a client is in its state/JOB/SEED/{MODEL_DIR}."
        raise DeployError(message, key="JOB", value=job.id, code="no_student", hint=hint)
    return students


def list_students(folder: Path, job: JobStatus, latest: JobStatus | None = None) -> Listing:
    """Describe the files in :func:`student_dirs`. ``latest`` is any newer completed job."""
    students = {
        run: {
            name: ListedFile(size=file.stat().st_size, sha256=hash_file(file))
            for name, file in _shared_files(student).items()
        }
        for run, student in student_dirs(folder, job).items()
    }
    warnings = job.warning_lines[:MAX_WARNINGS]
    time = (latest or job).submitted
    return Listing(job=job.id, students=students, latest_submitted=time, warnings=warnings)


def read_chunk(folder: Path, job: JobStatus, run: str, name: str, start: int) -> bytes:
    """Return part of a listed file, or raise :class:`DeployError` for any other.

    Args:
        folder: The server's directory.
        job: The job.
        run: The name of one of its runs, as a client asks for it.
        name: Likewise, the file's name.
        start: The offset in bytes.
    """
    student = student_dirs(folder, job).get(run)
    file = _shared_files(student).get(name) if student else None
    if file is None or not 0 <= start <= file.stat().st_size:
        raise DeployError("The student has no such part of $value.", key="file", value=name)
    with file.open("rb") as stream:
        stream.seek(start)
        return stream.read(CHUNK_BYTES)


def _shared_files(student: Path) -> dict[str, Path]:
    """Return a student's files by name, without the predictions for the server's test set."""
    files = (file for suffix in _SUFFIXES for file in student.rglob(f"[!.]*.{suffix}"))
    return {file.relative_to(student).as_posix(): file for file in sorted(files)}
