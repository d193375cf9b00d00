"""The persistent client worker process and the validation of submitted runs."""

import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest
from flwr.app import Message

from fedkd._utils.processes import wait_for_exit
from fedkd.app.deploy.worker import Worker
from fedkd.federation._flower.process_state import set_identity
from fedkd.federation._flower.serde import encode_content
from fedkd.federation.agreement import write_agreement
from fedkd.federation.protocol.messages import parse_description, request_content
from fedkd.federation.run_directory import RunDirectory

RUN = "runs/small/0123456789ab/0"
NODE = 7


def make_request(kind: str, **fields: int | str) -> Message:
    """Build a request message with a unique ID."""
    set_identity(1)
    message = Message(request_content({"request_id": kind, "attempt": 0, **fields}), NODE, kind)
    message.metadata.__dict__["_message_id"] = f"{kind}/{time.monotonic_ns()}"
    return message


@dataclass(frozen=True)
class WorkerClient:
    """A client from a completed run, served by a worker process."""

    worker: Worker

    def send(self, message: Message) -> Message:
        return self.worker.handle(message, NODE, {"run-folder": RUN})

    @property
    def process(self) -> psutil.Process:
        return psutil.Process(self.worker._process.pid)


@pytest.fixture(scope="module")
def worker_client(
    completed_run: RunDirectory, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[WorkerClient]:
    state = tmp_path_factory.mktemp("state")
    shutil.copytree(completed_run.client(0), state / "0123456789ab" / "0")
    write_agreement(state, None, ["0123456789ab/0"])
    client = WorkerClient(Worker(state))
    yield client
    client.worker.stop()


@pytest.mark.slow
def test_worker_restarts_after_being_killed_during_a_request(worker_client: WorkerClient) -> None:
    before = worker_client.send(make_request("query.describe"))
    victim = worker_client.process
    victim.suspend()  # Keeps the request in flight until the kill.
    replies: list[Message] = []
    thread = threading.Thread(
        target=lambda: replies.append(worker_client.send(make_request("query.describe")))
    )
    thread.start()
    thread.join(0.5)
    assert thread.is_alive()
    victim.send_signal(signal.SIGKILL)
    thread.join(30)
    assert replies[0].has_error() and replies[0].error.code == 8
    after = worker_client.send(make_request("query.describe"))
    assert worker_client.process.pid != victim.pid
    assert parse_description(after.content)["client"] == "food"
    assert encode_content(after.content) == encode_content(before.content)


@pytest.mark.slow
def test_unknown_request_returns_error_without_restarting_worker(
    worker_client: WorkerClient,
) -> None:
    pid = worker_client.process.pid
    assert worker_client.send(make_request("query.everything")).has_error()
    assert worker_client.send(make_request("query.describe")).has_content()
    assert worker_client.process.pid == pid


@pytest.mark.slow
def test_worker_restarts_only_on_memory_growth_after_first_reply(
    worker_client: WorkerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = [60.0]  # Percent of system memory, as after loading a large model.
    monkeypatch.setattr(psutil.Process, "memory_percent", lambda _: usage[0])
    worker_client.worker._expires = 0  # Start with a new process.
    worker_client.send(make_request("query.describe"))
    pid = worker_client.process.pid
    usage[0] = 84.0
    assert worker_client.send(make_request("query.describe")).has_content()
    assert worker_client.process.pid == pid
    usage[0] = 86.0
    assert worker_client.send(make_request("query.describe")).has_content()
    assert worker_client.process.pid != pid


@pytest.mark.slow
def test_worker_restarts_after_its_lifetime(worker_client: WorkerClient) -> None:
    pid = worker_client.process.pid
    worker_client.worker._expires = time.monotonic() - 1
    worker_client.send(make_request("query.describe"))
    assert worker_client.process.pid != pid


@pytest.mark.slow
def test_worker_exits_when_node_is_killed(tmp_path: Path) -> None:
    code = f"""
import time
from pathlib import Path
from fedkd.app.deploy.worker import Worker
print(Worker(Path({str(tmp_path)!r}))._process.pid, flush=True)
time.sleep(300)
"""
    node = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert node.stdout is not None
    worker = psutil.Process(int(node.stdout.readline()))
    processes = [worker, *psutil.Process(node.pid).children(recursive=True)]
    os.kill(node.pid, signal.SIGKILL)
    node.wait()
    assert not wait_for_exit(processes, 60)


@pytest.mark.soak
def test_worker_memory_is_stable_over_200_messages(worker_client: WorkerClient) -> None:
    def after(messages: int) -> int:
        for _ in range(messages):
            assert worker_client.send(make_request("train.step", step="evaluate")).has_content()
        return int(worker_client.process.memory_info().rss)

    first, last = after(20), after(200)
    assert last < 1.05 * first, f"{first / 1e6:.0f} MB grew to {last / 1e6:.0f} MB"
