"""The service of a deployed server: Flower's SuperLink, the roster and the job queue."""

import asyncio
import logging
import threading
from pathlib import Path
from typing import Annotated

import uvicorn
from fastapi import Body, FastAPI, Request
from starlette.responses import FileResponse, Response

from fedkd._utils.disk import DISK_FULL
from fedkd.app.deploy.access import AccessControl, LongPolling
from fedkd.app.deploy.certificates import to_pem
from fedkd.app.deploy.node import MAX_OPEN_JOBS, Heartbeat, HeartbeatReply
from fedkd.app.deploy.probe import check_port_free
from fedkd.app.deploy.scheduler import Scheduler, prepare_job
from fedkd.app.deploy.status import JobStatus, Monitor
from fedkd.app.deploy.students.listing import LATEST, Listing, list_students, read_chunk
from fedkd.app.deploy.worker import ForkedCall, forkserver_context, repeat
from fedkd.errors import DeployError
from fedkd.federation._flower.superlink import SuperLink
from fedkd.federation.deployment_settings import (
    JOBS_PATH,
    MEMBER_PATH,
    TOKEN_FILE,
    read_server_settings,
)
from fedkd.federation.protocol.job import JOB_FILE
from fedkd.federation.protocol.roster import read_roster

logger = logging.getLogger(__name__)


class ServerService:
    """The server of a deployment directory. ``app`` is its ASGI application."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.settings = read_server_settings(folder)
        self.link = SuperLink(folder)
        self.link.self_test()
        self.monitor = Monitor(folder, self.settings)
        self.scheduler = Scheduler(folder, self.link.stop_runs, self.settings.max_outage_hours)
        self._lock = threading.RLock()
        self._names: dict[bytes, str] = {}
        self._nodes: dict[str, int] = {}
        self._heartbeats: dict[str, Heartbeat] = {}
        self._load_roster()
        api = FastAPI(openapi_url=None, routes=[*self.monitor.routes])
        api.post(MEMBER_PATH)(self._heartbeat)
        api.get(MEMBER_PATH + "/{job}")(self._download)
        api.get(MEMBER_PATH + "/{job}/students")(self._students)
        api.get(MEMBER_PATH + "/{job}/students/{run}")(self._student_chunk)
        api.post(JOBS_PATH)(self._submit)
        api.get(JOBS_PATH)(self._list)
        api.get(JOBS_PATH + "/{job}")(self.scheduler.find)
        api.delete(JOBS_PATH + "/{job}")(self._cancel)
        api.post(JOBS_PATH + "/{job}/resume")(self._resume)
        api.mount("", LongPolling(self.link.app))
        token = (folder / TOKEN_FILE).read_text("ascii").strip()
        max_bytes = self.settings.max_message_mb * 10**6
        counts = self.monitor.status.requests
        api.add_middleware(AccessControl, token, lambda: self._names, max_bytes, counts)
        self.app = api
        config = uvicorn.Config(
            self.app,
            self.settings.bind,
            self.settings.port,
            proxy_headers=False,  # X-Forwarded-For could spoof a loopback address.
            timeout_keep_alive=75,  # A TLS handshake costs more than several requests.
            timeout_graceful_shutdown=1,  # Open long polls would delay shutdown.
            log_config=None,
            ws="none",
            ssl_keyfile=self.folder / "server.key",
            ssl_certfile=self.folder / "server.crt",
        )
        self.http = uvicorn.Server(config)

    def run(self) -> None:
        """Serve until the process is terminated."""
        check_port_free(self.settings.bind, self.settings.port)
        forkserver_context("server", prepare_job.__module__)
        logging.getLogger("flwr").setLevel(logging.WARNING)  # It logs every message.
        logging.getLogger("uvicorn.error").addFilter(_is_unexpected)
        server = self.http
        repeat(lambda: self.step() if server.started and not server.should_exit else None, 0.5)
        logger.info("Flower self-test passed. Listening on port %d.", self.settings.port)
        server.run()

    def step(self) -> None:
        """Apply roster changes, advance the jobs and publish the status."""
        status = self.monitor.status
        with self._lock:
            self._load_roster()
            online = self.link.online()
            status.clients = {name: node in online for name, node in self._nodes.items()}
            heartbeats = {
                name: self._heartbeats.get(name) if up else None
                for name, up in status.clients.items()
            }
            self.scheduler.step(heartbeats, can_write=status.can_write)
        status.jobs = self._list()
        status.ready = True
        self.monitor.publish()

    def _load_roster(self) -> None:
        roster = read_roster(self.folder)
        if roster.fingerprint != self.monitor.status.roster:
            names = {to_pem(member.key): name for name, member in roster.active.items()}
            self._nodes = {names[key]: node for key, node in self.link.set_keys(names).items()}
            if self._names.keys() - names.keys():  # A running job still uses the retired key.
                for job in (job for job in self._list() if job.state == "running"):
                    self.scheduler.update(job, "waiting")
            self._names = names
            self.monitor.status.roster = roster.fingerprint
            logger.info("roster %s: %s", roster.fingerprint, ", ".join(roster.active))

    def _heartbeat(self, request: Request, heartbeat: Heartbeat) -> HeartbeatReply:
        node = self._nodes[request.user]
        self._heartbeats[request.user] = heartbeat
        self.link.heartbeat(node)
        completed = [job.id for job in self._completed() if request.user in job.clients]
        return HeartbeatReply(
            node=node,
            roster=self.monitor.status.roster,
            jobs=self._open_jobs(request.user),
            completed=completed[-MAX_OPEN_JOBS:],
        )

    def _open_jobs(self, client: str) -> list[str]:
        return [j.id for j in self._list() if j.is_open and client in j.clients][:MAX_OPEN_JOBS]

    def _download(self, request: Request, job: str) -> FileResponse:
        if job not in self._open_jobs(request.user):
            raise DeployError("This client has no open job $value.", key="JOB", value=job)
        return FileResponse((self.folder / self.scheduler.find(job).runs[0]).with_name(JOB_FILE))

    def _completed(self) -> list[JobStatus]:
        jobs = (job for job in self._list() if job.state == "completed")
        return sorted(jobs, key=lambda job: job.submitted)

    def _find_completed(self, job: str) -> JobStatus:
        if job != LATEST:
            return self.scheduler.find(job)
        if not self._completed():
            hint = "Try again once one has."
            raise DeployError("No job has completed yet.", code="unfinished", hint=hint)
        return self._completed()[-1]

    def _students(self, job: str) -> Listing:
        return list_students(self.folder, self._find_completed(job), self._find_completed(LATEST))

    def _student_chunk(self, job: str, run: str, file: str, start: int) -> Response:
        chunk = read_chunk(self.folder, self.scheduler.find(job), run, file, start)
        return Response(chunk, media_type="application/octet-stream")  # A proxy could guess HTML.

    def _submit(self, scenario: Annotated[str, Body()], parent: str = "") -> JobStatus:
        earlier = self._find_completed(parent) if parent else None
        self.monitor.reserve(len(scenario))
        job = ForkedCall("server", prepare_job, self.folder, scenario, earlier).result()
        with self._lock:
            return self._saved(self.scheduler.update(job, "waiting"))

    def _list(self) -> list[JobStatus]:
        return list(self.scheduler.jobs.values())

    def _cancel(self, job: str) -> JobStatus:
        with self._lock:
            status = self.scheduler.find(job)
            if status.is_open:
                self.scheduler.update(status, "canceled")
            return self._saved(status)

    def _resume(self, job: str, *, finish: bool = False, start: bool = False) -> JobStatus:
        with self._lock:
            status = self.scheduler.find(job)
            return self._saved(
                self.scheduler.resume(status, self._nodes, finish=finish, start=start)
            )

    def _saved(self, job: JobStatus) -> JobStatus:
        """Return a job, or raise if the operator's command would not survive a restart."""
        if not self.scheduler.is_saved(job):
            message = f"Job $value is now {job.state}, but the server's disk is full."
            hint = "Free some space before restarting the server, or it will forget this."
            raise DeployError(message, key="JOB", value=job.id, code=DISK_FULL, hint=hint)
        return job


def _is_unexpected(record: logging.LogRecord) -> bool:
    """Return False for the traceback of a long poll that a normal shutdown canceled."""
    return not (record.exc_info and isinstance(record.exc_info[1], asyncio.CancelledError))
