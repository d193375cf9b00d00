"""Decide which of a client's jobs is the newest.

Jobs are ordered by the time of submission that the server has written into each. It is part of the
job's ID, so it does not depend on the client's clock, on file times or on the order of downloads.
Times are ISO 8601 strings in UTC, which sort chronologically. An unknown time is empty.
"""

from __future__ import annotations

from pathlib import Path

from fedkd._utils.files import read_json_or_none, read_text_or_none, write_text
from fedkd.federation.deployment_settings import STATE_DIR, STUDENTS_DIR
from fedkd.federation.protocol.job import JOB_FILE

# The time of the newest job that has been in service, or that the operator has passed over. It has
# its own file, since the operator may delete the directories of finished jobs.
_NEWEST_FILE = f"{STATE_DIR}/newest-student.txt"


def submission_time(folder: Path, job: str) -> str:
    """Return when a job was submitted, if the client in ``folder`` still has that job."""
    values = read_json_or_none(folder / STATE_DIR / job / JOB_FILE) or {}
    return str(values.get("submitted", ""))


def student_job(student: Path) -> str:
    """Return the ID of the job behind ``students/JOB-SEED``, or behind a link to it."""
    return student.resolve().name.partition("-")[0]


def is_newest(folder: Path, job: str) -> bool:
    """Return whether a job is newer than all whose student the client has had or passed over."""
    # Version 0.8 recorded no time, so the stored students count too.
    others = {student_job(student) for student in folder.glob(f"{STUDENTS_DIR}/*-*")} - {job}
    times = [submission_time(folder, other) for other in others]
    return submission_time(folder, job) > max([_recorded_time(folder), *times])


def record_newest(folder: Path, time: str) -> None:
    """Record that no job up to this time may replace the student, unless the operator asks."""
    write_text(folder / _NEWEST_FILE, max(time, _recorded_time(folder)))


def _recorded_time(folder: Path) -> str:
    return read_text_or_none(folder / _NEWEST_FILE) or ""
