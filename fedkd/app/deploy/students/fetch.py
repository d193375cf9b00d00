"""Download a completed job's students to a client. Nothing about its data is sent or spent."""

import hashlib
import logging
import shutil
from collections.abc import Mapping
from contextlib import chdir, closing
from pathlib import Path
from typing import Literal

import httpx
from pydantic import ValidationError

from fedkd._utils.disk import MIN_FREE_BYTES, disk_full_error, free_bytes
from fedkd._utils.file_access import foreign_file_error
from fedkd._utils.files import atomic_open, list_files, read_json_or_none, write_json, write_text
from fedkd._utils.locks import file_lock
from fedkd._utils.logs import printable
from fedkd.app.deploy.approval.data_version import load_settings
from fedkd.app.deploy.approval.decisions import approved_job, approved_jobs
from fedkd.app.deploy.approval.job_checks import parse_job
from fedkd.app.deploy.connection import connect
from fedkd.app.deploy.probe import diagnose, raise_for_refusal
from fedkd.app.deploy.students.architecture import topic_encoder, unapproved_error
from fedkd.app.deploy.students.download_checks import ApprovedJob, check_student
from fedkd.app.deploy.students.job_order import StudentTimes, read_student_times, submission_time
from fedkd.app.deploy.students.listing import LATEST, ListedFile, Listing
from fedkd.app.scenario.config import Scenario
from fedkd.data.samples import format_truncated
from fedkd.errors import DeployError, ModelError, ReleaseError, ScenarioError
from fedkd.federation.deployment_settings import (
    DELIVERED_FILE,
    MEMBER_PATH,
    STATE_DIR,
    STUDENT_LINK,
    STUDENT_NOTES_FILE,
    STUDENTS_DIR,
)
from fedkd.models import parse_model
from fedkd.models.hf.hub import local_model_files
from fedkd.models.safe_load import MAX_STUDENT_BYTES, weights_hash
from fedkd.models.serialization import (
    ADAPTER_DIR,
    COPY_DIR,
    WEIGHTS_FILE,
    read_lost_classes,
    read_metadata,
)
from fedkd.models.standalone import copy_local_checkpoints

logger = logging.getLogger(__name__)


def receive_students(folder: Path, job: str) -> list[Path]:
    """Fetch a job's students for the client's service, but only if the job is approved."""
    return fetch_students(folder, job, link="newest") if job in approved_jobs(folder) else []


def fetch_students(
    folder: Path, job: str = LATEST, *, link: Literal["chosen", "newest", "never"] = "chosen"
) -> list[Path]:
    """Store each student of a job in ``students/JOB-SEED``, and return these directories.

    A student that the client already has is never replaced.

    Args:
        folder: The client's directory.
        job: ID of a completed job, which may precede the client's membership.
        link: When to point the link ``student`` at the first of them. With "chosen", the operator
            has asked for this job, and no other that has completed so far will replace it. With
            "newest", the link moves only forward. Only a job that the operator names can take a
            class away from the student in service.

    Raises:
        DeployError: If the client has rejected the job, or the server has no student for it.
            Also if the latest job is not one of those that the client has approved, if any, or
            is older than one that the client knows. Naming a job overrides both.
        ReleaseError: If the server sends anything but a valid student for the job.
        PolicyError: If the standing policy approved the job, and no operator its model.
    """
    folder = folder.resolve()
    settings = load_settings(folder)
    is_named = link == "chosen" and job != LATEST
    lock = file_lock(folder / STATE_DIR / "students.lock")
    try:
        with closing(connect(folder, settings).http) as http, chdir(folder), lock:
            listing = _request_listing(http, job)
            approved = _approved_job(folder, listing.job)
            if job == LATEST and approved is None and approved_jobs(folder):
                raise _undecided_error(listing.job)
            times = _plan_link(folder, listing, job, link)
            _check_seeds(listing, approved)
            _check_size(folder, listing, approved, settings.max_disk_mb * 10**6)
            students = [_store(http, folder, listing, run, approved) for run in listing.students]
            if times:
                _put_in_service(folder, listing, students[0], times, is_named=is_named)
            if approved:
                write_text(folder / STATE_DIR / listing.job / DELIVERED_FILE, "")
    except httpx.TransportError as error:
        raise diagnose(settings.server, error) from error
    except ReleaseError as error:
        error.hint = "Tell the coordinator. The student was not accepted."
        raise
    return students


def _put_in_service(
    folder: Path, listing: Listing, student: Path, times: StudentTimes, *, is_named: bool
) -> None:
    """Link a student unless it has lost a class of the current one, and tell the operator."""
    link = folder / STUDENT_LINK
    lines = list(map(printable, listing.warnings))
    lost = [] if is_named else _newly_lost(student, link)
    if lost:
        lines.append(
            f"Its student lacks {printable(format_truncated(lost))}, so the earlier one stays in "
            f"service. To replace that, run `fedkd deploy fetch DIR {listing.job}`."
        )
    else:
        relink(link, student)
        times.save(folder)
    lines = [f"job {listing.job}: {line}" for line in lines]
    for line in lines:
        logger.warning("%s", line)
    file = folder / STATE_DIR / STUDENT_NOTES_FILE
    time = times.current.timestamp()
    if is_named or time >= (read_json_or_none(file) or {}).get("submitted", time):
        write_json(file, {"submitted": time, "lines": lines})


def _newly_lost(student: Path, current: Path) -> list[str]:
    lost = read_lost_classes(student)
    try:
        served = set(read_metadata(current).class_names if lost else ())
    except ModelError:  # No classifier is in service.
        return []
    return sorted(served.intersection(lost).difference(read_lost_classes(current)))


def _request_listing(http: httpx.Client, job: str) -> Listing:
    response = raise_for_refusal(http.get(f"{MEMBER_PATH}/{job}/students", timeout=300))
    try:
        listing = Listing.model_validate_json(response.content)
    except ValidationError as error:
        raise ReleaseError("The list of files is malformed.", code="malformed") from error
    if job not in (LATEST, listing.job):
        raise ReleaseError("The server offers job $value instead.", key="job", value=listing.job)
    return listing


def _approved_job(folder: Path, job_id: str) -> ApprovedJob | None:
    """Return the terms that the client approved, or None if it has not decided on the job."""
    try:
        job = approved_job(folder, job_id)
        if job is None:
            return None
        return ApprovedJob(parse_job(job, folder), next(iter(job.public.values())))
    except ScenarioError as error:
        for leaf in error.flatten():  # Their hints are for a scenario's author. A job is immutable.
            leaf.hint = (
                "Fetch the student with the fedkd version and plugins that approved this job, or "
                "ask the coordinator for a copy."
            )
        raise


def _undecided_error(job_id: str) -> DeployError:
    """Refuse a job that the server chose, since an invented ID would skip every comparison."""
    return DeployError(
        "This client has not approved the latest job, $value, so it cannot check that the student "
        "matches it.",
        key="job",
        value=job_id,
        code="undecided_job",
        hint="Name the job that you want, as in `fedkd deploy fetch DIR JOB`.",
    )


def _plan_link(folder: Path, listing: Listing, job: str, link: str) -> StudentTimes | None:
    """Return the times to record if the listed job goes into service, and otherwise None.

    Raises:
        DeployError: If the server has gone back in time, as after restoring a backup.
    """
    if link == "never":
        return None
    known = read_student_times(folder, listing.job)
    latest = listing.latest_submitted
    time = submission_time(folder, listing.job)
    chosen = StudentTimes(current=time, newest=max(time, latest))  # The server may understate it.
    if link == "chosen" and job != LATEST:  # This also discards a time from a wrong clock.
        return chosen
    is_older = job == LATEST and submission_time(folder, listing.job, latest) < known.current
    if is_older or latest < known.newest:
        raise DeployError(
            f"The server's job $value is older than one that is dated {known.newest:%F %R} UTC.",
            key="job",
            value=listing.job,
            code="older_job",
            hint="To use it anyway, name it, as in `fedkd deploy fetch DIR JOB`.",
        )
    if link == "chosen":
        return chosen
    return StudentTimes(current=time, newest=time) if time > known.newest else None


def _check_seeds(listing: Listing, job: ApprovedJob | None) -> None:
    """Refuse a student under a name that is no seed of the job, since names select checks."""
    for run in listing.students:
        if job and run not in map(str, job.scenario.seeds):
            raise unapproved_error("seed", run)


def _check_size(folder: Path, listing: Listing, job: ApprovedJob | None, limit: float) -> None:
    """Refuse students that are larger than the job's model, the ``limit`` or the free space."""
    if job:
        scenario = job.scenario
        if isinstance(scenario, Scenario):
            base = list_files(parse_model(scenario.student, "student").files())
        else:
            base = local_model_files([topic_encoder(scenario)])
        # Half-precision weights can double in size.
        size = MAX_STUDENT_BYTES + 2 * sum(file.stat().st_size for file in base.values())
        limit = min(limit, size * len(scenario.seeds))
    total = sum(file.size for files in listing.students.values() for file in files.values())
    if total > limit:
        message = f"The students have $value bytes, but this client accepts {limit:,.0f}."
        raise ReleaseError(message, key="size", value=total)
    if total > free_bytes(folder) - MIN_FREE_BYTES:
        raise disk_full_error()


def _store(
    http: httpx.Client, folder: Path, listing: Listing, run: str, job: ApprovedJob | None
) -> Path:
    """Download and check one student. Its directory appears only once it has passed."""
    target = folder / STUDENTS_DIR / f"{listing.job}-{run}"
    if target.is_dir():
        if job and not (folder / STATE_DIR / listing.job / DELIVERED_FILE).is_file():
            check_student(target, job)  # It may have been fetched before the job was approved.
        return target
    staging = target.with_name(".new")
    shutil.rmtree(staging, ignore_errors=True)
    try:
        url = f"{MEMBER_PATH}/{listing.job}/students/{run}"
        files = listing.students[run]
        adapter = f"{ADAPTER_DIR}/{WEIGHTS_FILE}"
        if job and adapter in files:  # The check merges it into this client's own checkpoint.
            files = {n: f for n, f in files.items() if n == adapter or ".safetensors" not in n}
        # The approved frozen model is the client's own, so it copies that and not the server's.
        copied = {name for name in files if job and name.startswith(f"{COPY_DIR}/")}
        _download(http, url, {n: f for n, f in files.items() if n not in copied}, staging)
        check_student(staging, job)
        evaluated = read_json_or_none(folder / STATE_DIR / listing.job / run / "student.json")
        if evaluated and evaluated["sha256"] != weights_hash(staging):
            raise ReleaseError("This client has evaluated another $key in the job.", key="student")
        if copied:
            copy_local_checkpoints(staging)
        return staging.rename(target)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def _download(http: httpx.Client, url: str, files: Mapping[str, ListedFile], target: Path) -> None:
    for name, listed in files.items():
        digest = hashlib.sha256()
        with atomic_open(target / name) as stream:
            while stream.tell() < listed.size:
                response = http.get(url, params={"file": name, "start": stream.tell()})
                chunk = raise_for_refusal(response).content
                if not 0 < len(chunk) <= listed.size - stream.tell():
                    raise ReleaseError("$value does not have its $key.", key="size", value=name)
                digest.update(chunk)
                stream.write(chunk)
        if digest.hexdigest() != listed.sha256:
            raise ReleaseError("$value does not match its hash.", key="sha256", value=name)


def relink(link: Path, target: Path) -> None:
    """Replace a link atomically, since an application may be loading the student.

    Raises:
        FedkdError: If ``link`` is anything but a link to a directory beside ``target``.
    """
    if link.exists() and link.resolve().parent != target.parent.resolve():
        raise foreign_file_error(link, "Rename it, and run `fedkd deploy fetch` again.")
    staging = link.with_name(f".{link.name}.new")
    staging.unlink(missing_ok=True)
    staging.symlink_to(target.relative_to(link.parent), target_is_directory=True)
    staging.replace(link)
