"""Submit, list, follow, cancel and resume the jobs of a deployed server."""

import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx

from fedkd._utils.files import read_text_or_none
from fedkd._utils.progress import LogFunction
from fedkd.app.deploy.probe import diagnose, raise_for_refusal, tls_context
from fedkd.app.deploy.status import JobStatus
from fedkd.app.scenario.config import AnyScenario
from fedkd.app.scenario.load import dump_scenario
from fedkd.app.scenario.unused import check_settings_are_used
from fedkd.errors import DeployError
from fedkd.federation.deployment_settings import (
    JOBS_PATH,
    PROTOCOL_HEADER,
    PROTOCOL_VERSION,
    TOKEN_FILE,
    join_address,
    read_server_settings,
    split_address,
)
from fedkd.federation.network import open_http

POLL_SECONDS = 0.5
OUTAGE_SECONDS = 600.0
MAX_RESPONSE_BYTES = 256_000_000


@dataclass(frozen=True)
class JobClient:
    """The job queue at ``HOST:PORT``, given the files of the CA certificate and control token.

    Every method raises :class:`DeployError` if the server is unreachable or refuses.
    """

    server: str
    ca: Path
    token: Path

    @classmethod
    def from_directory(cls, folder: Path) -> JobClient:
        """Use a server directory, or a copy of its server.toml, ca.crt and control.token."""
        settings = read_server_settings(folder)
        is_local = (folder / "server.key").is_file()
        address = settings.local_address if is_local else join_address(settings.host, settings.port)
        return cls(address, folder / "ca.crt", folder / TOKEN_FILE)

    def submit(self, scenario: AnyScenario, parent: str = "") -> JobStatus:
        """Queue a scenario, whose data files must exist on the server.

        ``parent`` is the ID of a completed job whose student it starts from, or "latest".
        """
        return JobStatus(**self._call("POST", f"?parent={parent}", dump_scenario(scenario)))

    def submit_experiments(self, scenario: AnyScenario, parent: str = "") -> list[JobStatus]:
        """Queue a job for each experiment, or none. Clients approve and pay for each separately."""
        check_settings_are_used(scenario)
        with ExitStack() as undo:
            jobs = []
            for experiment in scenario.experiments:
                jobs.append(self.submit(experiment, parent))
                undo.callback(self.cancel, jobs[-1].id)
            undo.pop_all()
        return jobs

    def jobs(self) -> list[JobStatus]:
        """Return all jobs in order of submission."""
        return [JobStatus(**values) for values in self._call("GET", "")]

    def cancel(self, job: str) -> JobStatus:
        """Stop a job. A job that has already ended is left unchanged."""
        return JobStatus(**self._call("DELETE", f"/{job}"))

    def resume(self, job: str, *, finish: bool = False, start: bool = False) -> JobStatus:
        """Continue a failed, canceled or waiting job from its stored replies.

        With ``start``, it does not wait for undecided or absent clients beyond its quorum.
        With ``finish``, it does not wait for a quorum, and keeps its best student so far.
        """
        return JobStatus(**self._call("POST", f"/{job}/resume?finish={finish}&start={start}"))

    def wait(self, job: str, log: LogFunction) -> JobStatus:
        """Log a job's progress, across server restarts, until it ends; raise if it fails."""
        shown = ""
        num_shown_rounds = 0
        warnings: list[str] = []
        last_seen = float("-inf")
        while True:
            try:
                status = JobStatus(**self._call("GET", f"/{job}"))
                last_seen = time.monotonic()
                for line in status.warning_lines:
                    if line not in warnings:
                        log(line)
                warnings = status.warning_lines
                for line in status.round_lines[num_shown_rounds:]:
                    log(line)
                    num_shown_rounds += 1
                if not status.is_open:
                    break
                text = f"job {job} {status.state}  {status.detail}".strip()
            except DeployError as error:
                if error.key != "server" or time.monotonic() - last_seen > OUTAGE_SECONDS:
                    raise
                text = f"Waiting for the server {self.server}."
            if text != shown:
                log(text)
                shown = text
            time.sleep(POLL_SECONDS)
        if status.state != "completed":
            message = f"Job $value ended as {status.state}. {status.detail}"
            hint = "`fedkd deploy resume` continues it without charging any client again."
            raise DeployError(message, code="run_failed", value=job, hint=hint)
        return status

    def _call(self, method: str, path: str, body: str | None = None) -> Any:
        split_address(self.server)
        tls = tls_context(self.ca)
        token = (read_text_or_none(self.token) or "").strip()
        if not token.isalnum() or not token.isascii():
            message = "Cannot read a control token from $value."
            raise DeployError(message, key=TOKEN_FILE, value=str(self.token))
        headers = {"authorization": f"Bearer {token}", PROTOCOL_HEADER: str(PROTOCOL_VERSION)}
        url = JOBS_PATH + path
        limit = httpx.Timeout(30, read=None if body else 30)  # Preparing data can take long.
        try:
            with open_http(self.server, tls, MAX_RESPONSE_BYTES) as http:
                reply = http.request(method, url, json=body, headers=headers, timeout=limit)
        except httpx.TransportError as cause:
            error = diagnose(self.server, cause)
            if body and not isinstance(cause, httpx.ConnectError):
                advice = "The job may have arrived, so see `fedkd deploy jobs` before you resubmit."
                error.hint = f"{error.hint} {advice}"
            raise error from cause
        return raise_for_refusal(reply).json()
