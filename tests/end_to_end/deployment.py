"""A loopback deployment for tests, with TLS and node authentication."""

import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from clients.client import load_client
from fedkd.app.deploy import daemon
from fedkd.app.deploy.approval.data_version import refresh_data
from fedkd.app.deploy.approval.decisions import approve_job, pending_jobs
from fedkd.app.deploy.demo import imitate_client
from fedkd.app.deploy.submit import JobClient
from fedkd.app.scenario.config import Scenario
from fedkd.federation.privacy.budget import open_budget
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.federation import allow, set_policy, share_noise


@dataclass(frozen=True)
class Deployment:
    """The directories of a deployment."""

    server: Path
    clients: list[Path]

    @property
    def queue(self) -> JobClient:
        return JobClient.from_directory(self.server)

    def imitate(self, scenario: Scenario, inline: RunDirectory) -> None:
        """Give the clients the data and teachers of a simulation, and automatic approval."""
        features = ["codistillation", "pretraining", "student_evaluation"]
        if not scenario.plan.queries_transfer_set:
            features.append("exact_statistics")
        for index, folder in enumerate(self.clients):
            imitate_client(folder, scenario, inline, index)
            share_noise(folder, inline.client(index))
            steps = load_client(inline.client(index)).schedule.allow_entries
            set_policy(folder, f"{allow(*features, *sorted(steps))}[approval]\nautomatic = true\n")
            refresh_data(folder)

    def approve_further(self, job: str) -> None:
        """Approve a waiting job as each operator whose client has answered another one."""
        for folder in self.clients:
            others = open_budget(folder / "state", "").ledger.history.answered - {job}
            if others and job in pending_jobs(folder):
                approve_job(folder, job)

    def finish(self, job: str) -> RunDirectory:
        """Wait for a job to complete, approving it if necessary, and return its first run."""

        def is_closed() -> bool:
            self.approve_further(job)
            return not any(j.is_open for j in self.queue.jobs() if j.id == job)

        try:
            wait_for(is_closed)
            return RunDirectory(self.server / self.queue.wait(job, print).runs[0])
        finally:
            for folder in (self.server, *self.clients):
                print(folder.name, (folder / daemon.LOG_FILE).read_text()[-1500:])


def wait_for(condition: Callable[[], Any], seconds: float = 180) -> Any:
    """Return the first true value of ``condition()``."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.25)
    return value


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [listener.getsockname()[1] for listener in sockets]


def processes_of(root: Path) -> list[psutil.Process]:
    """Return the processes whose working directory or command line contains ``root``."""
    found = []
    for process in psutil.process_iter():
        try:
            arguments = [process.cwd(), *process.cmdline()]
        except psutil.Error:
            continue
        if any(str(root) in argument for argument in arguments):
            found.append(process)
    return found


@contextmanager
def running(deployment: Deployment) -> Iterator[Deployment]:
    """Start the services of a deployment, and stop them afterward."""
    try:
        daemon.up(deployment.server)
        with ThreadPoolExecutor() as threads:
            list(threads.map(daemon.up, deployment.clients))
        yield deployment
    finally:
        for folder in (*deployment.clients, deployment.server):
            daemon.down(folder)
