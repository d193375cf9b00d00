"""The server's durable job queue. It runs one job at a time and resumes it after any fault.

Once a client may have released anything for a job, that job ends only by completing or by being
canceled: submitting it again would cost another privacy budget. The exception is an upgrade to
another protocol version, under which its approvals no longer hold.
"""

import logging
import math
import tomllib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

from flwr.app import Context, RecordDict, UserConfig

from fedkd._utils.disk import DISK_FULL, disk_full_error, is_disk_error
from fedkd._utils.files import read_json, read_json_or_none, write_json, write_text
from fedkd._utils.logs import printable
from fedkd._utils.nesting import parse_toml
from fedkd.app.deploy.node import APPROVED, PENDING, REJECTED, Heartbeat
from fedkd.app.deploy.status import JobState, JobStatus
from fedkd.app.deploy.students.listing import student_dirs
from fedkd.app.deploy.worker import ForkedCall
from fedkd.app.engines.apps import server_app
from fedkd.app.scenario.inheritance import inherit_inputs, inherit_releases
from fedkd.app.scenario.load import parse_scenario, read_scenario, resolve_plugins
from fedkd.app.scenario.paths import relativize_paths, resolve_paths, snapshot_root
from fedkd.errors import BudgetError, DeployError, FedkdError, PolicyError, QuorumError, closest
from fedkd.federation._flower.executor import open_run
from fedkd.federation.deployment_settings import (
    MAX_OFFLINE_SECONDS,
    MAX_OUTAGE_HOURS,
    PROTOCOL_VERSION,
    STATE_DIR,
    WORK_DIR,
    read_server_settings,
)
from fedkd.federation.progress import read_rounds
from fedkd.federation.protocol.messages import max_reply_bytes
from fedkd.federation.protocol.roster import read_roster
from fedkd.federation.requests import REQUESTS
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_warnings import describe_shortfall, describe_warnings

logger = logging.getLogger(__name__)

MAX_CRASHES = 3  # of a job that has released nothing
MIN_RETRY_SECONDS = 2
MAX_RETRY_SECONDS = 300
# Asking for these again in a new job costs the clients nothing.
_FREE_MESSAGES = {
    message_type
    for kind in ("describe", "secagg_keys", "secagg_shares")
    for message_type in REQUESTS[kind].message_types
}
_QUEUE_DIR = f"{STATE_DIR}/queue"
_BUSY = "busy"
_LOADING = "loading the job"  # The client has not said yet whether it is approved.
Heartbeats = Mapping[str, Heartbeat | None]


class Scheduler:
    """The jobs of a server directory.

    Args:
        folder: The server directory.
        stop_runs: Discards the messages of a job that stopped.
        max_outage_hours: How long a job waits for a quorum before it tries to finish without one.
    """

    def __init__(
        self,
        folder: Path,
        stop_runs: Callable[[], None],
        max_outage_hours: float = MAX_OUTAGE_HOURS,
    ) -> None:
        self.folder = folder
        self._stop_runs = stop_runs
        self._max_outage = timedelta(hours=max_outage_hours)
        self._queue = folder / _QUEUE_DIR
        self._started = _now()
        self.jobs = {job.id: job for job in _read_queue(folder)}
        self._saved = {job.id: job.model_dump_json() for job in self.jobs.values()}
        self._running: tuple[JobStatus, ForkedCall[None]] | None = None
        self._offline_since: dict[str, datetime] = {}  # by client
        # For each job whose attempts fail for lack of clients: who is absent, and since when
        self._blocked: dict[str, tuple[set[str] | None, datetime]] = {}
        for job in self.jobs.values():
            if job.is_open:
                self._fail_if_outdated(job)

    def find(self, job: str) -> JobStatus:
        """Return a job by its ID, or raise :class:`DeployError`."""
        if job not in self.jobs:
            raise DeployError(
                "There is no job $value.",
                key="JOB",
                value=job,
                suggestion=closest(job, self.jobs),
                hint="`fedkd deploy jobs` lists them on the server.",
            )
        return self.jobs[job]

    def update(self, job: JobStatus, state: JobState, detail: str = "") -> JobStatus:
        """Set the state of a job, and stop its process unless it is still to run.

        If the disk is full, the state holds in memory until a later :meth:`step` can save it.
        """
        if state != "running":
            self._stop(job)
        if job.id not in self.jobs or (job.state, job.detail) != (state, detail):
            job.state = state
            job.detail = detail
            self.jobs[job.id] = job
            logger.info("job %s %s  %s", job.id, state, detail)
        self._save(job)
        return job

    def is_saved(self, job: JobStatus) -> bool:
        """Return whether a job's state would survive a restart."""
        return self._saved.get(job.id) == job.model_dump_json()

    def resume(
        self, job: JobStatus, members: Collection[str], *, finish: bool = False, start: bool = False
    ) -> JobStatus:
        """Queue a failed or canceled job again, or end the pause of a waiting one.

        Args:
            job: The job, which keeps all replies that it has stored.
            members: The names in the roster. The job goes on without clients that have left it.
            finish: Whether to stop waiting for a quorum, and keep the best student so far. A job
                that has none goes on with the clients that are left, if a quorum has started it.
            start: Whether to go ahead with any quorum, without undecided or absent clients.

        Raises:
            DeployError: If the job is running, complete or of another protocol version, or if its
                directory was deleted.
        """
        if job.state in ("running", "completed"):
            message = f"Job $value is {job.state}, so there is nothing to resume."
            hint = "`fedkd deploy jobs` shows its progress or results."
            raise DeployError(message, key="JOB", value=job.id, code="not_resumable", hint=hint)
        for run in job.runs:
            RunDirectory(self.folder / run).check_job_version()
            if not RunDirectory(self.folder / run).manifest.is_file():
                message = "The job's directory $value is missing."
                hint = "Restore it from a backup, or submit a new job."
                raise DeployError(message, key="JOB", value=run, code="missing_run", hint=hint)
        job.clients = [name for name in job.clients if name in members]
        job.crashes = 0
        job.failures = 0
        job.error = ""
        job.finish = finish
        job.waives_quorum = finish and len(job.participants) >= job.quorum
        job.start = start
        return self.update(job, "waiting")

    def step(self, clients: Heartbeats, *, can_write: bool = True) -> None:
        """Advance all jobs.

        Args:
            clients: Each roster member's heartbeat, or None if it is offline.
            can_write: Whether the server's disk has space. No job starts without it.
        """
        offline = [name for name, heartbeat in clients.items() if heartbeat is None]
        self._offline_since = {name: self._offline_since.get(name, _now()) for name in offline}
        for job in list(self.jobs.values()):
            _note_rejections(job, clients)
            if not job.is_open:
                self._save(job)
            elif removed := sorted(set(job.clients) - set(clients)):
                text = "left the federation. To go on without them, run `fedkd deploy resume`."
                self.update(job, "canceled", f"{', '.join(removed)} {text}")
            elif self._running and self._running[0] is job:
                self._watch(*self._running, clients)
            elif self._running:
                self.update(job, "waiting", f"Job {self._running[0].id} is running.")
            elif can_write:
                self._start_if_ready(job, clients)
            else:
                self.update(job, "waiting", f"server: {disk_full_error()}")

    def _fail_if_outdated(self, job: JobStatus) -> None:
        """End a job of another protocol version, which would wait for approvals forever."""
        try:
            for run in job.runs:
                RunDirectory(self.folder / run).check_job_version()
        except DeployError as error:
            job.error = str(error)
            self.update(job, "failed", job.error)

    def _stop(self, job: JobStatus) -> None:
        if self._running and self._running[0] is job:
            self._running[1].kill()
            self._running = None
            self._stop_runs()
            job.stopped = _now()

    def _save(self, job: JobStatus) -> None:
        if not self.is_saved(job):
            with suppress(OSError):
                text = job.model_dump_json()
                write_text(self._queue / f"{job.id}.json", text)
                self._saved[job.id] = text

    def _start_if_ready(self, job: JobStatus, clients: Heartbeats) -> None:
        states = {name: _readiness(job.id, clients[name]) for name in job.clients}
        states |= dict.fromkeys(set(job.rejected) & set(states), REJECTED)
        ready = [name for name, state in states.items() if state == APPROVED]
        waited = _now() - max(job.stopped or job.submitted, self._started)
        # A job that has run before does not wait again for the clients that it started without.
        awaited = set(job.participants or states).intersection(states) - {*ready, *job.rejected}
        if job.participants and not job.is_secure:
            limit = _now() - timedelta(seconds=MAX_OFFLINE_SECONDS)
            awaited -= {name for name, since in self._offline_since.items() if since < limit}
        # The timeout is for faults. People take days, so it does not apply to the first start.
        is_overdue = bool(job.participants) and waited.total_seconds() > job.timeout
        has_quorum = len(ready) >= job.quorum and (not awaited or job.start or is_overdue)
        is_outage = sum(state in (APPROVED, _BUSY) for state in states.values()) < job.quorum
        is_abandoned = bool(job.participants) and is_outage and waited > self._max_outage
        finish = job.finish or is_abandoned or self._is_blocked_too_long(job, clients)
        if (has_quorum or finish) and not _is_pausing(job):
            job.participants = sorted({*job.participants, *ready})
            job.shortfall = _describe_missing(job)
            job.start = False
            job.finish = finish
            quorum = 0 if finish else job.quorum
            run = partial(run_job, waives_quorum=job.waives_quorum)
            self._running = job, ForkedCall("server", run, self.folder, job.runs, quorum)
            self.update(job, "running")
        else:
            reasons = (f"{name}: {state}" for name, state in states.items() if name not in ready)
            lines = ["; ".join(reasons), *_describe_options(job, len(ready))]
            self.update(job, "waiting", _describe_wait(job, "\n".join(lines)))

    def _is_blocked_too_long(self, job: JobStatus, clients: Heartbeats) -> bool:
        """Return whether the same absent clients have held up a job for ``max_outage_hours``.

        That can happen despite a quorum, as when a secure sum needs all of its members.
        """
        if job.id not in self._blocked:
            return False
        absent = _absent_participants(job, clients)
        earlier, since = self._blocked[job.id]
        if earlier is not None and earlier != absent:
            since = _now()
        self._blocked[job.id] = absent, since
        return bool(absent) and _now() - since > self._max_outage

    def _watch(self, job: JobStatus, task: ForkedCall[None], clients: Heartbeats) -> None:
        is_done = task.done()  # before reading, or the last round could be missed
        runs = [RunDirectory(self.folder / run) for run in job.runs]
        job.rounds = [metrics for run in runs for metrics in read_rounds(run)]
        if not is_done:
            if run := next((run for run in runs if not run.done), None):
                lines = [f"seed {run.root.name}, {task.stage}", *_describe_absent(job, clients)]
                self.update(job, "running", "\n".join(lines))
            return
        try:
            task.result()
        except FedkdError as error:
            job.crashes += error.code == "process_died"
            job.failures += 1
            job.error = str(error)
            job.finish = False
            job.waives_quorum = False
            self._stop(job)
            if isinstance(error, QuorumError):
                self._blocked.setdefault(job.id, (None, _now()))
            else:
                self._blocked.pop(job.id, None)
            if self._can_retry(job, error, clients):
                self.update(job, "waiting", _describe_wait(job, ""))
            else:
                self.update(job, "failed", job.error)
        else:
            job.error = ""
            warnings = {run.root.name: run.warnings() for run in runs}
            job.warnings = describe_warnings(warnings)
            job.shortfall = describe_shortfall(warnings)
            if job.shortfall:
                job.shortfall += _describe_refusals(job, clients)
            results = (read_json_or_none(run.result) or {} for run in runs)
            job.comparisons = [text for result in results if (text := result.get("comparison"))]
            self.update(job, "completed")

    def _can_retry(self, job: JobStatus, error: FedkdError, clients: Heartbeats) -> bool:
        """Return whether a failure may pass, or else the job is too valuable to give up."""
        return (
            error.code in (DISK_FULL, "outage")
            or (isinstance(error, QuorumError) and bool(_absent_participants(job, clients)))
            or (error.code == "process_died" and job.crashes < MAX_CRASHES)
            or any(may_have_releases(RunDirectory(self.folder / run)) for run in job.runs)
        )


def _absent_participants(job: JobStatus, clients: Heartbeats) -> set[str]:
    """Return the participants that are offline or have a full disk."""
    heartbeats = {name: clients[name] for name in job.participants if name in clients}
    return {name for name, beat in heartbeats.items() if not (beat and beat.can_write)}


def may_have_releases(run: RunDirectory) -> bool:
    """Return whether any client may have spent privacy budget on a run, or released anything.

    The server's ledger cannot tell, since it lacks lost replies and the cost of DP training. Every
    request is logged before it is sent, so each counts unless a policy is known to have refused it.
    """
    sent = Counter(
        record["request"]
        for record in run.records("wire")
        if record.get("direction") == "down" and record["kind"] not in _FREE_MESSAGES
    )
    refused = Counter(
        event["request"]
        for event in run.records("events")
        if event["event"] == "unusable reply"
        and event.get("error") in (PolicyError.__name__, BudgetError.__name__)
    )
    return bool(sent - refused)


def _read_queue(folder: Path) -> list[JobStatus]:
    """Return the saved jobs of a server directory, in order of submission."""
    jobs = (JobStatus(**read_json(file)) for file in (folder / _QUEUE_DIR).glob("*.json"))
    return sorted(jobs, key=lambda job: job.submitted)


def _now() -> datetime:
    return datetime.now(UTC)


def _retry_time(job: JobStatus) -> datetime:
    """Return when a job may start again. The pause doubles with each failure."""
    if not (job.failures and job.stopped):
        return job.submitted
    seconds = min(MIN_RETRY_SECONDS * 2 ** (job.failures - 1), MAX_RETRY_SECONDS)
    return job.stopped + timedelta(seconds=seconds)


def _is_pausing(job: JobStatus) -> bool:
    """Return whether a job waits after a failure. Setting the clock back must not prolong that."""
    return bool(job.failures and job.stopped and job.stopped <= _now() < _retry_time(job))


def _describe_wait(job: JobStatus, missing_clients: str) -> str:
    if not job.error:
        return missing_clients
    retry = (
        f"The job keeps its replies and is retried from {_retry_time(job):%F %T} UTC. "
        "See `fedkd deploy resume --help`, or cancel it."
    )
    return "\n".join(filter(None, (job.error, retry, missing_clients)))


def _note_rejections(job: JobStatus, clients: Heartbeats) -> None:
    """Remember who has rejected a job, so that it does not wait for them once they are offline."""
    rejected = set(job.rejected)
    for name, heartbeat in clients.items():
        decision = heartbeat.jobs.get(job.id) if heartbeat else None
        if decision == REJECTED and name in job.clients:
            rejected.add(name)
        elif decision in (APPROVED, PENDING):
            rejected.discard(name)
    job.rejected = sorted(rejected)


def _describe_options(job: JobStatus, num_ready: int) -> Iterator[str]:
    """Say what the coordinator can do about a job that has never started."""
    if job.participants:
        return
    if num_ready >= job.quorum:
        yield f"To start without them, run `fedkd deploy resume DIR {job.id} --start`."
    elif job.start or job.rejected:
        yield (
            f"It needs {job.quorum} clients, and has {num_ready}. To run with fewer, cancel it and "
            "submit it with a lower `clients.quorum`."
        )


def _describe_missing(job: JobStatus) -> list[str]:
    """Name the clients without which a job has started."""
    missing = [name for name in job.clients if name not in job.participants]
    return [f"The job started without {', '.join(missing)}."] if missing else []


def _describe_absent(job: JobStatus, clients: Heartbeats) -> Iterator[str]:
    """Name the participants that cannot reply to a running job, and why."""
    for name, heartbeat in clients.items():
        if name in job.participants and not (heartbeat and heartbeat.can_write):
            state = _readiness(job.id, heartbeat)
            wait = f"A pending request waits up to {job.timeout:g} s per attempt."
            if heartbeat is None and not job.is_secure:
                wait = f"The job waits {MAX_OFFLINE_SECONDS:g} s for it, then goes on if it can."
            yield f"{name}: {state}. {wait}"
    yield from _describe_refusals(job, clients)


def _describe_refusals(job: JobStatus, clients: Heartbeats) -> Iterator[str]:
    """Quote the participants that report an obstacle to the job, such as a blocked upload."""
    for name in job.participants:
        heartbeat = clients.get(name)
        text = heartbeat.jobs.get(job.id) if heartbeat else None
        if text and text not in (APPROVED, PENDING, REJECTED):
            yield f"{name}: {printable(text, 200)}"


def _readiness(job: str, heartbeat: Heartbeat | None) -> str:
    if heartbeat is None:
        return "offline"
    if not heartbeat.can_write:
        return "its disk is full"
    # A client may still be training for a request from before the server restarted.
    return _BUSY if heartbeat.busy else printable(heartbeat.jobs.get(job, _LOADING), 200)


def prepare_job(folder: Path, text: str, parent: JobStatus | None = None) -> JobStatus:
    """Validate a submitted scenario, given as TOML, and prepare its public data."""
    from fedkd.app.deploy import job_creation  # noqa: PLC0415  # imports PyTorch

    try:
        values = parse_toml(text)
    except tomllib.TOMLDecodeError as error:
        message = f"The job is not valid TOML: {error}."
        hint = "Submit it with `fedkd deploy submit`."
        raise DeployError(message, code="invalid_toml", hint=hint) from error
    match values:
        case {"run": {"input_dir": str(input_dir)}} if not Path(input_dir).is_dir():
            del values["run"]["input_dir"]  # It was submitted from another machine.
    resolve_plugins(resolve_paths(values, folder, strict=False), False)
    clients = list(read_roster(folder).active)
    if not clients:
        hint = "Enroll them with `fedkd deploy invite`."
        raise DeployError("The roster has no clients.", code="no_clients", hint=hint)
    if parent is not None and "topics" not in values:
        student = next(iter(student_dirs(folder, parent).values()))
        inherit_releases(values, student, clients)
        inherit_inputs(values, student, snapshot_root(str(folder / WORK_DIR)))
        relativize_paths(values, folder)  # Every client receives them.
    scenario = parse_scenario(values)
    # Clients order their students by this time, so it must advance even if the clock was set back.
    earliest = [job.submitted + timedelta(microseconds=1) for job in _read_queue(folder)]
    submitted = max([datetime.now(UTC), *earliest])
    job = job_creation.create_job(folder, scenario, parent, submitted)
    return JobStatus(
        id=job.id,
        name=scenario.name,
        submitted=submitted,
        runs=[f"{WORK_DIR}/{run}" for run in job.runs.values()],
        clients=clients,
        quorum=scenario.clients.required_replies(len(clients), deployed=True),
        timeout=scenario.run.timeout,
        is_secure=scenario.plan.privacy.secure_aggregation,
        shared=job_creation.count_shared_samples(job, scenario),
        indirect=job_creation.find_indirect_disclosures(job, scenario),
    )


def run_job(folder: Path, runs: list[str], quorum: int, *, waives_quorum: bool = False) -> None:
    """Run the installed ServerApp in each of a job's unfinished run directories.

    The students' model cards then get their results and privacy guarantees.

    Args:
        folder: The server directory.
        runs: The run directories, relative to it.
        quorum: With fewer available clients, a run stops even at a stage that it could skip. With
            0, a run that cannot go on ends with its result so far.
        waives_quorum: Whether a run without such a result goes on with the clients that are left.
    """
    settings = read_server_settings(folder)
    for name in runs:
        run = RunDirectory(folder / name)
        if run.done:
            continue
        read_roster(folder).write_keys(run.root / "nodes")
        attempt = {"min_available": quorum, "waives_quorum": waives_quorum}
        write_json(run.deployment, read_json(run.deployment) | attempt)
        is_secure = read_scenario(run.scenario).plan.privacy.secure_aggregation
        seed = int(run.root.name)
        config: UserConfig = {"seed": seed, "run-folder": name, "protocol": PROTOCOL_VERSION}
        with open_run(settings.local_address, folder, config, max_reply_bytes) as grid:
            grid.max_training_seconds = settings.max_training_hours * 3600
            grid.max_offline_seconds = math.inf if is_secure else MAX_OFFLINE_SECONDS
            local = config | {"run-folder": str(run.root)}
            server_app()(grid, Context(grid.run.run_id, 1, {}, RecordDict(), local))
    _complete_model_cards((folder / runs[0]).parent)


def _complete_model_cards(results: Path) -> None:
    """Write the model cards of a finished job. An error in them must not hold it up."""
    from fedkd.app.report.model_cards import write_model_cards  # noqa: PLC0415  # slow
    from fedkd.app.run.task_type import task_from_results  # noqa: PLC0415
    from fedkd.results.seed_result import load_results  # noqa: PLC0415

    try:
        seeds = load_results(results)
        write_model_cards(seeds, task_from_results(results).summarize(seeds))
    except Exception as error:
        if is_disk_error(error):  # The retry only writes the cards.
            raise
        logger.warning("The model cards are incomplete until `fedkd report` runs: %r", error)
