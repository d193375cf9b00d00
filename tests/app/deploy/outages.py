"""The real scheduler, ServerApp and clients in one process, with faults and a fake clock."""

import errno
import io
import math
import re
from collections.abc import Callable
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import safetensors.torch
from flwr.app import Error, Message
from safetensors import SafetensorError

from fedkd.app.deploy import scheduler, worker
from fedkd.app.deploy.node import APPROVED, Heartbeat
from fedkd.app.deploy.status import JobStatus
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.scenario.load import dump_scenario, read_scenario
from fedkd.federation.privacy.ledger import open_ledger
from fedkd.federation.protocol.job import Job
from fedkd.federation.protocol.messages import PROCESS_DIED, parse_request
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy import hospitals
from tests.app.deploy.federation import allow
from tests.app.deploy.jobs import approve, deployed_client_app
from tests.app.deploy.reviews import configure

CONSENT = allow("exact_statistics", "student_evaluation", "anchored_rounds", "validation")
BUDGET = "epsilon = 1\nmax_unmasked_epsilon = 14\nallow = ['defaults', 'student_evaluation']\n"
TEACHING = BUDGET.replace("'defaults'", "'defaults', 'votes'")
SMALL = "data.transfer.max_samples=100", "student.epochs=3", "student.hidden_sizes=[8]"
JOBS = {
    "plain": (CONSENT, "algorithm.rounds=2", "algorithm.bounded=true"),
    "secure": (CONSENT, "algorithm.rounds=2", "privacy.secure_aggregation=true"),
    "dp": (BUDGET, "privacy={epsilon=1, secure_aggregation=true}", "algorithm.name='one-shot'"),
    "dp-rounds": (TEACHING, "privacy.epsilon=1", "algorithm.rounds=2"),
    "secure-dp-rounds": (
        TEACHING,
        "privacy={epsilon=1, secure_aggregation=true}",
        "algorithm.rounds=2",
    ),
}
Fault = Callable[[str, str], str | None]
"""Maps a host and the file that it is about to write to "full", "kill" or None."""


class Killed(BaseException):
    """Stands in for SIGKILL, which no ``except Exception`` sees."""


def deploy_hospitals(folder: Path, policy: str) -> Path:
    root = hospitals.deploy(folder, policy)
    for client in (root / "clients").iterdir():
        configure(client, teacher={"model": "mlp", "hidden_sizes": [8], "max_steps": 5})
    return root


class Federation:
    """Four hospitals that have approved one of the ``JOBS``.

    Attributes:
        fault: Decides about each write.
        on_request: Called with a client's name and each request's ID, before it is delivered.
        offline: The clients that are not connected.
        stage: The kind and round of the latest request, such as "masked/transfer-1".
    """

    def __init__(
        self, folder: Path, monkeypatch, kind: str, timeout: float = 600, deploy=deploy_hospitals
    ) -> None:
        policy, *settings = JOBS[kind]
        self.root = root = deploy(folder, policy)
        small = SMALL if deploy is deploy_hospitals else ()
        overrides = [*small, *settings, f"run.timeout={timeout}"]
        self.fault: Fault = lambda host, file: None
        self.on_request: Callable[[str, str], None] = lambda name, request: None
        self.offline: set[str] = set()
        self.stage = ""
        self.seconds = 0.0
        self.server = server = root / "server"
        scenario = read_scenario(server / "scenario.toml", overrides)
        status = scheduler.prepare_job(server, dump_scenario(scenario))
        self.id = status.id
        self.names = status.clients
        self.run = RunDirectory(server / status.runs[0])
        job = Job.from_bytes(self.run.root.with_name("job.json").read_bytes())
        for name in self.names:
            approve(root / "clients" / name, job)
        self._patch_processes(monkeypatch)
        self._patch_writes(monkeypatch)
        self.restart()
        self.queue.update(status, "waiting")

    @property
    def job(self) -> JobStatus:
        return self.queue.find(self.id)

    def state(self, name: str) -> Path:
        return self.root / "clients" / name / "state"

    def restart(self) -> None:
        self.queue = scheduler.Scheduler(self.server, lambda: None)

    def work(self, steps: int = 1000) -> str:
        """Let the scheduler work until the job ends, and return its state."""
        ready = Heartbeat(jobs={self.id: APPROVED})
        for _ in range(steps):
            try:
                self.queue.step({n: None if n in self.offline else ready for n in self.names})
            except Killed:
                open_ledger.cache_clear()
                self.restart()
            if not self.job.is_open:
                break
            self.sleep(scheduler.MAX_RETRY_SECONDS)
        return self.job.state

    def at_stage(self, stage: str, action: Callable[[], object]) -> None:
        """Call ``action`` once, before the first request of a stage."""
        pending = [action]

        def on_request(name: str, request: str) -> None:
            if self.stage == stage and pending:
                pending.pop()()

        self.on_request = on_request

    def sleep(self, seconds: float) -> None:
        self.seconds += seconds

    def _patch_processes(self, monkeypatch) -> None:
        start = datetime.now(UTC)
        clock = SimpleNamespace(monotonic=lambda: self.seconds, sleep=self.sleep)
        monkeypatch.setattr(scheduler, "_now", lambda: start + timedelta(seconds=self.seconds))
        monkeypatch.setattr("server.outages.time", clock)
        monkeypatch.setattr("server.requests.time", clock)
        monkeypatch.setattr(scheduler, "ForkedCall", InlineCall)
        monkeypatch.setattr(worker, "STAGE_LISTENERS", [])
        monkeypatch.setattr("fedkd.federation.releases.metric_noise.NUM_NOISE_DRAWS", 1)  # slow

        @contextmanager
        def open_run(address, folder, config, limit):
            yield _Grid(self, config)

        monkeypatch.setattr(scheduler, "open_run", open_run)

    def _patch_writes(self, monkeypatch) -> None:
        """Interrupt appends and weights half-way, and atomic writes before they take effect."""
        open_path, replace, save_file = Path.open, Path.replace, safetensors.torch.save_file
        federation = self

        class Appender(io.BufferedRandom):
            def write(self, data):
                if error := federation._error(Path(self.name)):
                    super().write(data[: len(data) // 2])
                    raise error
                return super().write(data)

        def failing_open(path, mode="r", *args, **options):
            if mode == "ab+":
                return Appender(io.FileIO(path, "a+"))
            return open_path(path, mode, *args, **options)

        def failing_replace(path, target):
            if error := self._error(Path(target)):
                raise error
            return replace(path, target)

        def failing_save(tensors, file, metadata):
            if error := self._error(file):
                file.write_bytes(b"half")
                full = SafetensorError("I/O error: No space left on device (os error 28)")
                raise full if isinstance(error, OSError) else error
            save_file(tensors, file, metadata)

        monkeypatch.setattr(Path, "open", failing_open)
        monkeypatch.setattr(Path, "replace", failing_replace)
        monkeypatch.setattr("safetensors.torch.save_file", failing_save)

    def _error(self, file: Path) -> BaseException | None:
        found = re.match(rf"{re.escape(str(self.root))}/(?:clients/)?(\w+)/(.*)", str(file))
        fault = found and self.fault(found[1], found[2])
        errors = {"full": OSError(errno.ENOSPC, "No space left on device"), "kill": Killed()}
        return errors.get(fault)


class InlineCall(worker.ForkedCall):
    """Runs the call when it is first polled. A kill takes the server's service with it."""

    def __init__(self, app, function, *arguments) -> None:
        self._arguments = function, arguments
        self._outcome = []

    def done(self, timeout=0) -> bool:
        if not self._outcome:
            pipe = SimpleNamespace(send=lambda message: self._outcome.extend(message[1:]))
            worker._call(pipe, *self._arguments)
        return True

    def kill(self) -> None:
        pass


class _Grid(InlineGrid):
    run = SimpleNamespace(run_id=1)
    max_offline_seconds = math.inf

    def __init__(self, federation: Federation, config) -> None:
        app = deployed_client_app(federation.root, federation.names)
        super().__init__(app, len(federation.names), config)
        self.federation = federation
        self.names = dict(zip(super().get_node_ids(), federation.names, strict=True))

    def get_node_ids(self):
        return [node for node, name in self.names.items() if name not in self.federation.offline]

    def send_and_receive(self, messages, *, timeout=None):
        federation = self.federation
        replies = []
        for message in messages:
            name = self.names[message.metadata.dst_node_id]
            request = str(parse_request(message.content)["request_id"])
            subject = "".join(re.findall("(/[a-z_]+)-[0-9a-f]{12}", request))  # of a secure sum
            federation.stage = request.partition("/")[0] + subject + request.partition("/round")[2]
            federation.on_request(name, request)
            if name in federation.offline:
                continue
            reply = None
            with suppress(Killed):
                (reply,) = super().send_and_receive([message])
            if reply is None:
                open_ledger.cache_clear()
                reply = Message(Error(PROCESS_DIED, "killed"), reply_to=message)
            replies.append(reply)
        if len(replies) < len(messages):
            federation.sleep(min(timeout, self.max_offline_seconds))
        return replies
