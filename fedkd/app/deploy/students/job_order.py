"""Decide which of a client's jobs is the newest.

Jobs are ordered by the time of submission that the server has written into each. It is part of the
job's ID, so it does not depend on the client's clock, on file times or on the order of downloads.
"""

from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

from pydantic import AwareDatetime, BaseModel, TypeAdapter, ValidationError

from fedkd._utils.files import read_json_or_none, write_text
from fedkd.federation.deployment_settings import STATE_DIR, STUDENT_LINK, STUDENTS_DIR
from fedkd.federation.protocol.job import JOB_FILE

_UNKNOWN = datetime.min.replace(tzinfo=UTC)
_TIME: TypeAdapter[datetime] = TypeAdapter(AwareDatetime)
_TIMES_FILE = f"{STATE_DIR}/student-times.json"


class StudentTimes(BaseModel):
    """Times of submission that a client keeps, since its operator may delete finished jobs.

    Attributes:
        current: Of the job whose student is in service.
        newest: Of that job, or of a newer one that the operator has passed over.
    """

    current: AwareDatetime
    newest: AwareDatetime

    def save(self, folder: Path) -> None:
        """Replace the times of the client in ``folder``."""
        write_text(folder / _TIMES_FILE, self.model_dump_json())


def submission_time(folder: Path, job: str, default: datetime = _UNKNOWN) -> datetime:
    """Return when a job was submitted, or ``default`` if the client has no valid time for it."""
    values = read_json_or_none(folder / STATE_DIR / job / JOB_FILE) or {}
    with suppress(ValidationError):
        return _TIME.validate_python(values.get("submitted"))
    return default


def student_job(student: Path) -> str:
    """Return the ID of the job behind ``students/JOB-SEED``, or behind a link to it."""
    return student.resolve().name.partition("-")[0]


def read_student_times(folder: Path, job: str) -> StudentTimes:
    """Return the times with which to compare a ``job`` whose student is about to arrive."""
    with suppress(ValidationError):
        return StudentTimes.model_validate(read_json_or_none(folder / _TIMES_FILE))
    # Without a valid record, derive the times from the stored students.
    others = {student_job(student) for student in folder.glob(f"{STUDENTS_DIR}/*-*")} - {job}
    return StudentTimes(
        current=submission_time(folder, student_job(folder / STUDENT_LINK)),
        newest=max((submission_time(folder, other) for other in others), default=_UNKNOWN),
    )
