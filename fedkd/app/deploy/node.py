"""The service of a deployed client. It only connects outward and never executes received code."""

import logging
import math
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import httpx
from flwr.app import Message
from pydantic import BaseModel, Field

from fedkd._utils.disk import DISK_FULL, is_disk_error
from fedkd._utils.files import read_json_or_none, read_text_or_none, write_json
from fedkd._utils.json_lines import read_jsonl
from fedkd._utils.logs import printable
from fedkd.app.deploy.connection import connect
from fedkd.app.deploy.probe import diagnose, raise_for_refusal
from fedkd.app.deploy.status import Monitor
from fedkd.app.deploy.worker import ForkedCall, Worker, repeat
from fedkd.errors import DeployError, FedkdError, ReleaseError
from fedkd.federation._flower.node import BlockedUpload, UploadError
from fedkd.federation._flower.serde import content_bytes
from fedkd.federation.agreement import OTHER_TEACHER, has_other_teacher, is_approved
from fedkd.federation.deployment_settings import (
    DECISIONS_FILE,
    DELIVERED_FILE,
    MEMBER_PATH,
    OPEN_JOBS_FILE,
    STATE_DIR,
    check_protocol,
    read_client_settings,
    split_address,
)
from fedkd.federation.network import WRONG_CLOCK, upload_error
from fedkd.federation.protocol.compression import decompress_request
from fedkd.federation.protocol.job import JobId
from fedkd.federation.protocol.messages import Failure, read_refusal, refusal_content
from fedkd.federation.protocol.roster import ROSTER_FILE, read_roster

logger = logging.getLogger(__name__)

HEARTBEAT_SECONDS = 2.0
FIRST_RETRY_SECONDS = 2.0
MAX_RETRY_SECONDS = 300.0
MAX_OPEN_JOBS = 100
APPROVED = "approved"
PENDING = "not approved"
REJECTED = "rejected"
BLOCKED_UPLOAD_FILE = "blocked-upload.json"
# The standing policy is applied to open jobs again whenever one of these files changes.
_APPROVAL_INPUTS = ("policy.toml", "client.toml", ROSTER_FILE, f"{STATE_DIR}/data-version.json")


class Heartbeat(BaseModel):
    """The status sent to the server. A job has the operator's decision, or a refusal text.

    It never has the free space, which would tell the server the size of the client's files.
    """

    busy: bool = False
    can_write: bool = True
    jobs: dict[JobId, str] = Field({}, max_length=MAX_OPEN_JOBS)


class HeartbeatReply(BaseModel):
    """The client's Flower node ID, the roster's fingerprint, and its open and completed jobs."""

    node: int = 0
    roster: str = ""
    jobs: list[JobId] = Field([], max_length=MAX_OPEN_JOBS)
    completed: list[JobId] = Field([], max_length=MAX_OPEN_JOBS)


@dataclass
class _StudentDelivery:
    """The attempts to download the student of one job.

    Attributes:
        note: What ``deploy status`` says about it, if anything. The server never gets this text.
        due: The ``time.monotonic()`` of the next attempt, or infinity if there is none.
        delay: The seconds to wait after the next outage.
    """

    note: str = "The student has not arrived yet."
    due: float = 0
    delay: float = FIRST_RETRY_SECONDS


def read_decision(folder: Path, job: str) -> str:
    """Return ``APPROVED``, ``REJECTED`` or ``PENDING``. Only the operator can reject a job."""
    state = folder / STATE_DIR
    if is_approved(state, job):
        return APPROVED
    latest = {entry["job"]: entry["approved"] for entry in read_jsonl(state / DECISIONS_FILE)}
    return PENDING if latest.get(job, True) else REJECTED


class ClientService:
    """Sends heartbeats, downloads jobs and students, and handles requests, each in a thread.

    A reply is paid for before it is sent. If one cannot be delivered, the service therefore refuses
    all requests, even after a restart, until the upload that failed gets through. The server
    repeats a request that was refused for this reason, and then gets the stored reply.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.settings = read_client_settings(folder)
        split_address(self.settings.server)
        if not (folder / ROSTER_FILE).is_file():
            hint = "Compare its fingerprint with the other clients and run `fedkd deploy trust`."
            raise DeployError("This client has no roster yet.", code="no_roster", hint=hint)
        self.monitor = Monitor(folder, self.settings)
        self.connection = connect(folder, self.settings)
        self.worker = Worker(folder / STATE_DIR)
        self._state = Heartbeat()
        self._server = HeartbeatReply()
        self._inputs: list[str | None] = []
        self._stopped: list[str] = []  # the open jobs whose teacher has changed
        self._downloads: dict[str, _StudentDelivery] = {}  # by job
        blocked = read_json_or_none(folder / BLOCKED_UPLOAD_FILE)
        self._blocked = BlockedUpload(**blocked) if blocked else None

    def run(self) -> None:
        """Serve until the process is terminated, reconnecting after every outage."""
        repeat(self.update_jobs, 0.5)
        repeat(self.update_students, 0.5)
        repeat(self.handle_request, 0)
        try:
            repeat(self.send_heartbeat, HEARTBEAT_SECONDS).join()
        finally:
            self.connection.close()

    def send_heartbeat(self) -> None:
        """Report to the server and publish the outcome in the status file."""
        status = self.monitor.status
        self._state.can_write = status.can_write
        body = self._state.model_dump()
        blocked = self._upload_error()
        if blocked:  # The server shows this text, and does not count the client as ready.
            approved = [job for job, text in body["jobs"].items() if text == APPROVED]
            body["jobs"] |= dict.fromkeys(approved, str(blocked))
        try:
            status.roster = read_roster(self.folder).fingerprint
            response = self.connection.http.post(MEMBER_PATH, json=body, timeout=10)
            self._server = HeartbeatReply(**raise_for_refusal(response).json())
            self.connection.node.node_id = self._server.node
            error = None
        except httpx.TransportError as cause:
            error = diagnose(self.settings.server, cause)
        except DeployError as cause:
            error = cause
        is_online = error is None
        self.connection.is_online = is_online
        error = error or blocked
        state = (is_online, str(error), error.code) if error else (True, None, None)
        if state != (status.ready, status.error, status.error_code):
            logger.info("%s", error or f"Connected to {self.settings.server}.")
        status.ready, status.error, status.error_code = state
        status.notes = [f"job {job}: {text}" for job, text in self._state.jobs.items()]
        status.notes += [f"job {job}: {OTHER_TEACHER}" for job in self._stopped]
        for job, download in self._downloads.copy().items():
            if download.note and self._lacks_student(job):  # The operator may have fetched it.
                status.notes.append(f"job {job}: {download.note}")
        if status.ready and self._server.roster != status.roster:
            status.notes.append("The server has another roster. See `fedkd deploy trust --help`.")
        self.monitor.publish()

    def update_jobs(self) -> None:
        """Download new jobs for review, and look up the operator's decisions."""
        inputs = [read_text_or_none(self.folder / name) for name in _APPROVAL_INPUTS]
        has_space = self.monitor.status.can_write and not self.monitor.is_full
        inputs.append(str(has_space))  # Retry refused jobs once there is space.
        known = self._state.jobs if inputs == self._inputs else {}
        jobs = {job: known.get(job) or self._download(job) for job in self._server.jobs}
        for job, text in jobs.items():
            if text in (APPROVED, PENDING, REJECTED):
                jobs[job] = read_decision(self.folder, job)
            if jobs[job] != self._state.jobs.get(job):
                logger.info("job %s: %s", job, jobs[job])
        if self.monitor.status.ready and read_json_or_none(self.folder / OPEN_JOBS_FILE) != [*jobs]:
            with suppress(OSError):  # The next call tries again.
                write_json(self.folder / OPEN_JOBS_FILE, [*jobs])
        self._stopped = [job for job in jobs if has_other_teacher(self.folder / STATE_DIR, job)]
        self._state.jobs = jobs
        self._inputs = inputs

    def _download(self, job: str) -> str:
        try:
            data = self.connection.http.get(f"{MEMBER_PATH}/{job}").raise_for_status().content
            self.monitor.reserve(len(data))
        except DeployError as error:
            return str(error)
        try:
            ForkedCall("clients", _receive_job, self.folder, data).result()
        except FedkdError as error:  # It may concern private data, so it stays on the client.
            logger.warning("job %s: %s", job, printable(str(error)))
            if is_disk_error(error):
                self.monitor.report_failed_write()
        return PENDING

    def update_students(self) -> None:
        """Download the students of the approved jobs that have completed."""
        for job in filter(self._lacks_student, reversed(self._server.completed)):  # newest first
            download = self._downloads.setdefault(job, _StudentDelivery())
            if self.monitor.status.ready and time.monotonic() >= download.due:
                self._download_student(job, download)

    def _lacks_student(self, job: str) -> bool:
        state = self.folder / STATE_DIR / job
        return state.is_dir() and not (state / DELIVERED_FILE).is_file()

    def _download_student(self, job: str, download: _StudentDelivery) -> None:
        """Try once. An outage is retried with exponential backoff, and a refusal is not."""
        note = ""
        due = math.inf
        try:
            ForkedCall("clients", _receive_students, self.folder, job).result()
        except FedkdError as error:
            remedy = "`fedkd deploy fetch` tries again."
            if error.key == "server" or error.code == WRONG_CLOCK or is_disk_error(error):
                remedy = "The service keeps trying, and `fedkd deploy fetch` tries at once."
                due = time.monotonic() + download.delay
                download.delay = min(2 * download.delay, MAX_RETRY_SECONDS)
            if error.code != "no_student":
                note = f"The student has not arrived. {printable(str(error))} {remedy}"
                logger.warning("job %s: %s", job, note)
        download.note = note
        download.due = due

    def handle_request(self) -> None:
        """Wait for the next request and send the reply or a refusal."""
        if not self.monitor.status.ready:
            time.sleep(0.1)
            return
        if self._blocked and self.connection.can_send(self._blocked):
            self._set_blocked(None)
        if received := self.connection.receive():
            self._state.busy = True
            start = time.monotonic()
            try:
                reply = self._reply(*received)
            finally:
                self._state.busy = False
            failure = reply.error if reply.has_error() else read_refusal(reply.content)
            self.monitor.status.requests["refused" if failure else "served"] += 1
            outcome = failure.reason if failure else f"{time.monotonic() - start:.2f} s"
            logger.info(printable(f"{reply.metadata.message_type} {outcome}"))
            self._deliver(received[0], reply)

    def _deliver(self, request: Message, reply: Message) -> None:
        """Send a reply. If it does not get through, stop serving, and tell the server why."""
        # Flower derives these from this machine's clock, by which the request may have expired.
        reply.metadata.created_at = request.metadata.created_at
        reply.metadata.ttl = request.metadata.ttl
        try:
            self.connection.send(reply)
        except UploadError as error:
            if not self._blocked:
                logger.warning("%s", error)
                self._set_blocked(error.upload)
                self._deliver(request, _refusal(request, upload_error(error.upload.code)))

    def _set_blocked(self, upload: BlockedUpload | None) -> None:
        self._blocked = upload
        with suppress(OSError):  # On a full disk, it still holds until a restart.
            if upload:
                write_json(self.folder / BLOCKED_UPLOAD_FILE, asdict(upload))
            else:
                (self.folder / BLOCKED_UPLOAD_FILE).unlink()

    def _upload_error(self) -> DeployError | None:
        blocked = self._blocked  # Another thread may clear it.
        return upload_error(blocked.code) if blocked else None

    def _reply(self, message: Message, error: DeployError | None) -> Message:
        if error := error or self._upload_error():
            return _refusal(message, error)
        try:
            config = self.connection.run_config(message.metadata.run_id)
            check_protocol(config.get("protocol"))
            message.content = decompress_request(message.content, self.connection.max_bytes)
            self.monitor.reserve(content_bytes(message.content))
        except (DeployError, ReleaseError) as reason:
            return _refusal(message, reason)
        reply = self.worker.handle(message, self.connection.node.node_id, config)
        refusal = read_refusal(reply.content) if reply.has_content() else None
        if refusal and refusal.code == DISK_FULL:
            self.monitor.report_failed_write()
        return reply


def _refusal(request: Message, error: FedkdError) -> Message:
    return Message(refusal_content(Failure.from_error(error)), reply_to=request)


def _receive_job(folder: Path, data: bytes) -> None:
    from fedkd.app.deploy.approval.decisions import receive_job  # noqa: PLC0415  # imports PyTorch

    receive_job(folder, data)


def _receive_students(folder: Path, job: str) -> None:
    """Download and check a job's students, but never run them on private data.

    The coordinator chose their weights, and can make them fail or be slow on one chosen record.
    The time of the service's next request would then reveal that record, at no cost in epsilon.
    """
    from fedkd.app.deploy.students.fetch import receive_students  # noqa: PLC0415  # imports PyTorch

    if receive_students(folder, job):
        logger.info("job %s: Received the student. `fedkd deploy fetch` personalizes it.", job)
