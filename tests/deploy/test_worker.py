"""The warm process that answers for a client: replaced when it dies, and bounded in its memory."""

from __future__ import annotations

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
from flwr.app import Context, Message, RecordDict

from fedkd._flower.runtime import set_identity
from fedkd._flower.serde import encode_content
from fedkd._utils.processes import wait_for_exit
from fedkd.deploy import lifecycle, worker
from fedkd.deploy.settings import check_code_version, installed_code_version
from fedkd.deploy.worker import Worker, run_server_app
from fedkd.engines.inline import InlineGrid
from fedkd.errors import DeployError
from fedkd.protocol.client_config import write_agreement
from fedkd.protocol.messages import parse_description, request_content
from fedkd.run_directory import RunDirectory
from tests.errors import raises

RUN = "runs/small/0123456789ab/0"
NODE = 7


def ask(kind: str, **fields: int | str) -> Message:
    """Return a request as it reaches a client."""
    set_identity(1)
    message = Message(request_content({"request_id": kind, "attempt": 0, **fields}), NODE, kind)
    message.metadata.__dict__["_message_id"] = f"{kind}/{time.monotonic_ns()}"
    return message


@dataclass(frozen=True)
class WarmClient:
    """A client of a finished run behind its warm process."""

    worker: Worker

    def answer(self, message: Message) -> Message:
        return self.worker.handle(message, NODE, {"run-folder": RUN})

    @property
    def process(self) -> psutil.Process:
        return psutil.Process(self.worker._process.pid)


@pytest.fixture(scope="module")
def warm(honest: RunDirectory, tmp_path_factory: pytest.TempPathFactory) -> Iterator[WarmClient]:
    state = tmp_path_factory.mktemp("state")
    shutil.copytree(honest.client(0), state / "0123456789ab" / "0")
    write_agreement(state, None, ["0123456789ab/0"])
    client = WarmClient(Worker(state))
    yield client
    client.worker.stop()


@pytest.mark.slow
def test_killed_in_mid_answer_the_next_request_is_answered(warm: WarmClient) -> None:
    before = warm.answer(ask("query.describe"))
    victim = warm.process
    victim.suspend()  # so that the request has come and the answer has not left
    replies: list[Message] = []
    asking = threading.Thread(target=lambda: replies.append(warm.answer(ask("query.describe"))))
    asking.start()
    asking.join(0.5)
    assert asking.is_alive()
    victim.send_signal(signal.SIGKILL)
    asking.join(30)
    assert replies[0].has_error() and replies[0].error.code == 8
    after = warm.answer(ask("query.describe"))
    assert warm.process.pid != victim.pid
    assert parse_description(after.content)["client"] == "food"
    assert encode_content(after.content) == encode_content(before.content)


@pytest.mark.slow
def test_unknown_request_is_an_error_and_costs_nothing_else(warm: WarmClient) -> None:
    pid = warm.process.pid
    assert warm.answer(ask("query.everything")).has_error()
    assert warm.answer(ask("query.describe")).has_content()
    assert warm.process.pid == pid


@pytest.mark.slow
def test_memory_that_the_first_reply_needed_is_kept(
    warm: WarmClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    warm.answer(ask("evaluate.teacher"))
    pid = warm.process.pid
    monkeypatch.setattr(worker, "MAX_MEMORY_GROWTH", 0.01)  # less than the process holds
    assert warm.process.memory_percent() > 1
    warm.answer(ask("evaluate.teacher"))
    assert warm.process.pid == pid
    monkeypatch.setattr(worker, "MAX_MEMORY_GROWTH", -1)
    warm.answer(ask("query.describe"))
    assert warm.process.pid != pid


@pytest.mark.slow
def test_nothing_outlives_a_node_that_is_killed(tmp_path: Path) -> None:
    code = f"""
import time
from pathlib import Path
from fedkd.deploy.worker import Worker
print(Worker(Path({str(tmp_path)!r}))._process.pid, flush=True)
time.sleep(300)
"""
    node = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert node.stdout is not None
    worker = psutil.Process(int(node.stdout.readline()))
    family = [worker, *psutil.Process(node.pid).children(recursive=True)]
    os.kill(node.pid, signal.SIGKILL)
    node.wait()
    assert not wait_for_exit(family, 60)


@pytest.mark.soak
def test_memory_is_stable_over_200_messages(warm: WarmClient) -> None:
    def after(messages: int) -> int:
        for _ in range(messages):
            assert warm.answer(ask("evaluate.teacher")).has_content()
        return int(warm.process.memory_info().rss)

    first, last = after(20), after(200)
    assert last < 1.05 * first, f"{first / 1e6:.0f} MB grew to {last / 1e6:.0f} MB"


@pytest.mark.parametrize("changes", [{"seed": 1}, {"run-folder": ""}, {"run-folder": "../0"}])
def test_run_has_the_folder_of_its_seed(changes: dict[str, str | int]) -> None:
    """Whoever starts runs could else mix the answers of one seed with draws of another."""
    config = {"code": installed_code_version(), "run-folder": RUN, "seed": 0} | changes
    with pytest.raises(DeployError, match="end with the seed"):
        run_server_app(
            installed_code_version(), InlineGrid, Context(1, 1, {}, RecordDict(), config)
        )


def test_run_works_in_the_operators_folder_and_writes_below_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[object] = []
    run = lambda grid, context: told.append(context.run_config["run-folder"])  # noqa: E731
    monkeypatch.setattr(worker, "server_app", lambda: run)
    monkeypatch.chdir(tmp_path)
    config = {"code": installed_code_version(), "run-folder": RUN, "seed": 0}
    with raises(DeployError, code="not_prepared"):
        run_server_app(
            installed_code_version(), InlineGrid, Context(1, 1, {}, RecordDict(), config)
        )
    (tmp_path / "work" / RUN).mkdir(parents=True)
    (tmp_path / "work" / RUN / "scenario.toml").touch()
    run_server_app(installed_code_version(), InlineGrid, Context(1, 1, {}, RecordDict(), config))
    assert told == [str(tmp_path / "work" / RUN)]


def test_run_of_another_fedkd_is_refused_with_the_remedy() -> None:
    check_code_version({"code": installed_code_version()}, installed_code_version())
    for other in ({}, {"code": "0.0.1+0123456789ab"}):
        with pytest.raises(DeployError, match="the same release of fedkd on every machine"):
            check_code_version(other, installed_code_version())


def test_script_that_starts_programs_of_flower_s_is_refused_and_replaced(tmp_path: Path) -> None:
    (tmp_path / "client.toml").touch()
    script = tmp_path / "supernode.sh"
    script.write_text("exec flower-supernode\n")
    with pytest.raises(DeployError, match="runs installed code only"):
        lifecycle.check_script(tmp_path)
    assert "flower-" not in script.read_text() and os.access(script, os.X_OK)
    lifecycle.check_script(tmp_path)
