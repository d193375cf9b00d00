"""The server's durable job queue. It runs one job at a time and resumes it after an outage."""

from __future__ import annotations

import logging
import tomllib
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from itertools import count
from pathlib import Path

from flwr.app import Context, RecordDict

from fedkd._utils.files import read_json, write_text
from fedkd._utils.logs import printable
from fedkd.app.deploy.node import APPROVED, PENDING, Heartbeat
from fedkd.app.deploy.settings import PROTOCOL_VERSION, STATE_DIR, WORK_DIR, read_server_settings
from fedkd.app.deploy.status import JobState, JobStatus
from fedkd.app.deploy.worker import ForkedCall
from fedkd.app.engines.apps import server_app
from fedkd.app.scenario.load import parse_scenario, resolve_plugins
from fedkd.app.scenario.paths import resolve_paths
from fedkd.errors import DeployError, FedkdError, QuorumError, closest
from fedkd.federation._flower.executor import open_run
from fedkd.federation._flower.node import RunConfig
from fedkd.federation.protocol.messages import max_reply_bytes
from fedkd.federation.protocol.roster import read_roster
from fedkd.federation.run_directory import RunDirectory

logger = logging.getLogger(__name__)

MAX_CRASHES = 3


class Scheduler:
    """The jobs of a server directory. ``stop_runs`` discards the messages of a job that ended."""

    def __init__(self, folder: Path, stop_runs: Callable[[], None]) -> None:
        self.folder = folder
        self._stop_runs = stop_runs
        self._queue = folder / STATE_DIR / "queue"
        self._started = datetime.now(UTC)
        jobs = (JobStatus(**read_json(file)) for file in self._queue.glob("*.json"))
        self.jobs = {job.id: job for job in sorted(jobs, key=lambda job: job.submitted)}
        self._running: tuple[JobStatus, ForkedCall[None], set[str]] | None = None

    def find(self, job: str) -> JobStatus:
        """Return a job by its ID, or raise :class:`DeployError`."""
        if job not in self.jobs:
            similar = closest(job, self.jobs)
            raise DeployError("There is no job $value.", key="JOB", value=job, suggestion=similar)
        return self.jobs[job]

    def update(self, job: JobStatus, state: JobState, detail: str = "") -> JobStatus:
        """Record the state of a job, and stop its process unless it is still to run."""
        if state != "running" and self._running and self._running[0] is job:
            self._running[1].kill()
            self._running = None
            self._stop_runs()
        if job.id not in self.jobs or (job.state, job.detail) != (state, detail):
            job.state = state
            job.detail = detail
            self.jobs[job.id] = job
            logger.info("job %s %s  %s", job.id, state, detail)
            write_text(self._queue / f"{job.id}.json", job.model_dump_json())
        return job

    def step(self, clients: Mapping[str, Heartbeat | None]) -> None:
        """Advance all jobs, given each roster member's heartbeat, or None if it is offline."""
        for job in [job for job in self.jobs.values() if job.is_open]:
            if removed := sorted(set(job.clients) - set(clients)):
                self.update(job, "canceled", f"{', '.join(removed)} left the federation.")
            elif self._running is None:
                self._start_if_ready(job, clients)
            elif self._running[0] is job:
                self._watch(*self._running, {name for name in clients if clients[name]})
            else:
                self.update(job, "waiting", f"Job {self._running[0].id} is running.")

    def _start_if_ready(self, job: JobStatus, clients: Mapping[str, Heartbeat | None]) -> None:
        states = {name: _readiness(job.id, clients[name]) for name in job.clients}
        ready = {name for name, state in states.items() if state == APPROVED}
        waited = (datetime.now(UTC) - max(job.submitted, self._started)).total_seconds()
        if len(ready) >= (job.quorum if waited > job.timeout else len(states)):
            self.update(job, "running")
            self._running = job, ForkedCall("server", run_job, self.folder, job.runs), ready
        else:
            reasons = (f"{name}: {state}" for name, state in states.items() if name not in ready)
            self.update(job, "waiting", "; ".join(reasons))

    def _watch(
        self, job: JobStatus, task: ForkedCall[None], started: set[str], online: set[str]
    ) -> None:
        if not task.done():
            runs = (RunDirectory(self.folder / run) for run in job.runs)
            if run := next((run for run in runs if not run.done), None):
                rounds = next(i for i in count(1) if not run.at_round(i).round_dir.is_dir())
                self.update(job, "running", f"seed {run.root.name}, round {rounds}: {task.stage}")
            return
        try:
            task.result()
        except FedkdError as error:
            job.crashes += error.code == "process_died"
            is_outage = isinstance(error, QuorumError) and not started <= online
            resume = is_outage or (error.code == "process_died" and job.crashes < MAX_CRASHES)
            self.update(job, "waiting" if resume else "failed", str(error))
        else:
            self.update(job, "completed")


def _readiness(job: str, heartbeat: Heartbeat | None) -> str:
    if heartbeat is None:
        return "offline"
    # A client may still be training for a request from before the server restarted.
    return "busy" if heartbeat.busy else printable(heartbeat.jobs.get(job, PENDING), 200)


def prepare_job(folder: Path, text: str) -> JobStatus:
    """Validate a submitted scenario, given as TOML, and prepare its public data."""
    from fedkd.app.deploy.layout import create_job  # noqa: PLC0415  # imports PyTorch

    values = tomllib.loads(text)
    if not Path(values.get("run", {}).get("input_dir", "")).is_dir():
        del values["run"]["input_dir"]  # It was submitted from another machine.
    resolve_plugins(resolve_paths(values, folder, strict=False), False)
    clients = list(read_roster(folder).active)
    if not clients:
        hint = "Enroll them with `fedkd deploy invite`."
        raise DeployError("The roster has no clients.", code="no_clients", hint=hint)
    scenario = parse_scenario(values)
    job = create_job(folder, scenario)
    return JobStatus(
        id=job.id,
        name=scenario.name,
        submitted=datetime.now(UTC),
        runs=[f"{WORK_DIR}/{run}" for run in job.runs.values()],
        clients=clients,
        quorum=scenario.clients.required_replies(len(clients), deployed=True),
        timeout=scenario.run.timeout,
    )


def run_job(folder: Path, runs: list[str]) -> None:
    """Run the installed ServerApp in each of a job's unfinished run directories.

    The students' model cards then get their results and privacy guarantees.
    """
    settings = read_server_settings(folder)
    for name in runs:
        run = RunDirectory(folder / name)
        if run.done:
            continue
        read_roster(folder).write_keys(run.root / "nodes")
        seed = int(run.root.name)
        config: RunConfig = {"seed": seed, "run-folder": name, "protocol": PROTOCOL_VERSION}
        with open_run(settings.local_address, folder, config, max_reply_bytes) as grid:
            grid.max_training_seconds = settings.max_training_hours * 3600
            local = config | {"run-folder": str(run.root)}
            server_app()(grid, Context(grid.run.run_id, 1, {}, RecordDict(), local))
    _complete_model_cards((folder / runs[0]).parent)


def _complete_model_cards(results: Path) -> None:
    """Write the model cards of a finished job. Its budget is spent, so this must not fail it."""
    from fedkd.app.report.export.model_cards import write_model_cards  # noqa: PLC0415  # slow
    from fedkd.app.report.results import load_results  # noqa: PLC0415
    from fedkd.app.tasks.task_type import task_from_results  # noqa: PLC0415

    try:
        write_model_cards(load_results(results), task_from_results(results).load_metrics(results))
    except Exception as error:
        logger.warning("The model cards are incomplete until `fedkd report` runs: %r", error)
