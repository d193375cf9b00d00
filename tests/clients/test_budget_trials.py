"""Crashes, races and lost files: whatever happens, a client never spends more than its cap.

Every trial forks from this process, which has everything loaded, and takes milliseconds.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from clients.classification.client import ClassifierClient
from clients.client import load_client
from fedkd.privacy import budget, ledger
from fedkd.privacy.accountant import PrivacyEvent, epsilon_rdp
from fedkd.privacy.ledger import read_ledger
from fedkd.protocol.messages import parse_release, refusal_reason
from fedkd.protocol.release import fingerprint
from tests.clients.conftest import DeployedClient

ONE, TWO = "aaaaaaaaaaaa/0", "bbbbbbbbbbbb/1"
SAMPLE, ALL = 5, 100
MECHANISM = {"name": "gaussian", "noise_scale": 40.0}
CAP = epsilon_rdp([PrivacyEvent("gaussian", 40.0 / 2**0.5, 100)], 1e-5) + 1e-6  # 100 rows


@pytest.fixture(scope="module")
def ready(trained, tmp_path_factory) -> DeployedClient:
    """A client that has computed its answers for two runs, and released none."""
    client = DeployedClient(tmp_path_factory.mktemp("ready") / "state", trained)
    for run in (ONE, TWO):
        client.protect(run, epsilon=CAP, mechanism=MECHANISM)
        one = load_client(client.home(run))
        texts = one.public_texts("transfer")
        ClassifierClient(one).release_predictions("transfer", (0, 1), fingerprint(texts))
        assert one.noise_key.secret
    return client


@pytest.fixture
def copy(ready, tmp_path) -> Callable[[object], DeployedClient]:
    """Return what makes a client for one trial."""

    def make(name: object) -> DeployedClient:
        state = tmp_path / str(name) / "state"
        shutil.copytree(ready.state, state)
        return DeployedClient(state, ready.prepared)

    return make


def fork(act: Callable[[], str | None]) -> tuple[int, int]:
    """Let a child act; return its process and where to read what it returned."""
    read, write = os.pipe()
    process = os.fork()
    if process == 0:
        try:
            os.write(write, json.dumps(act()).encode())
        finally:
            os._exit(0)
    os.close(write)
    return process, read


def outcome(child: tuple[int, int]) -> str | None:
    """Wait for a child that was not killed and return what it returned."""
    process, read = child
    with os.fdopen(read) as pipe:
        text = pipe.read()
    os.waitpid(process, 0)
    result: str | None = json.loads(text)
    return result


def ask(client: DeployedClient, run: str, start: int, stop: int, **fields: object) -> str | None:
    """Ask for a block of rows; return why it was refused."""
    request = f"{start}-{stop}"
    return refusal_reason(
        client.ask(run, "query.predict", request, start=start, stop=stop, **fields)
    )


def race(number: int, client: DeployedClient, runs: tuple[str, str]) -> None:
    """Two answers at once, of which the cap allows one."""
    start = time.monotonic() + 0.02

    def act(run: str, rows: tuple[int, int]) -> Callable[[], str | None]:
        def wait_and_ask() -> str | None:
            time.sleep(max(0.0, start - time.monotonic()))
            return ask(client, run, *rows)

        return wait_and_ask

    children = [fork(act(run, rows)) for run, rows in zip(runs, ((0, 60), (60, 120)), strict=True)]
    reasons = sorted(str(outcome(child)) for child in children)
    assert reasons[1] == "None" and "BudgetError" in reasons[0], reasons
    assert [entry["event"]["count"] for entry in entries(client)] == [60]


def kill(number: int, client: DeployedClient) -> None:
    """A process killed on its way from the budget to the wire; the server asks again."""

    def die(*arguments: object) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    def tear(path: Path, record: dict[str, object]) -> None:
        text = json.dumps(record)
        with path.open("a") as file:
            file.write(text[: 1 + number * 37 % len(text)])
        die()

    def act() -> None:
        patches = [
            (ledger, "append_jsonl", tear),
            (budget, "sync", die),
            (budget, "_write_spent", die),
        ]
        if number % 4 < 3:
            setattr(*patches[number % 4])
        else:
            signal.setitimer(signal.ITIMER_REAL, 1e-4 + number % 25 * 4e-4)
            signal.signal(signal.SIGALRM, die)
        ask(client, ONE, 0, 60)

    process, read = fork(act)
    os.close(read)
    os.waitpid(process, 0)
    first, again = (client.ask(ONE, "query.predict", "0-60", stop=60) for _ in range(2))
    probs = [parse_release(content, "0-60").arrays["probs"] for content in (first, again)]
    np.testing.assert_array_equal(*probs)
    assert "BudgetError" in str(ask(client, TWO, 60, 120))
    assert [entry["event"]["count"] for entry in entries(client)] == [60]


def lose(number: int, client: DeployedClient, loss: str) -> None:
    """The ledger is damaged and one witness is left, or the ledger is all that is left."""
    state = client.state
    assert ask(client, ONE, 0, 30) is None
    older = shutil.copytree(state, state.with_name("older"))
    assert ask(client, TWO, 30, 60) is None and ask(client, ONE, 60, 90) is None
    newest = entries(client)[-1]
    seen = {"ledger_number": newest["number"], "ledger_hash": newest["hash"]}
    left = ("ledger", "spent.json", "server")[number % 3]
    if left == "ledger":
        (state / "spent.json").unlink()
        assert "BudgetError" in str(ask(client, ONE, 90, 120))
        return
    file = state / "ledger.jsonl"
    lines = file.read_bytes().splitlines(keepends=True)
    file.unlink()
    if loss == "cut":
        file.write_bytes(b"".join(lines[: 1 + number % 2]) + lines[2][: number % 50])
    elif loss != "removed":
        shutil.copy(older / file.name, file)
    if left == "server":
        (state / "spent.json").unlink()
        if loss == "copied":
            shutil.rmtree(state)
            older.rename(state)
    reason = str(ask(client, ONE, 90, 120, **(seen if left == "server" else {})))
    witness = "the server" if left == "server" else left
    assert f"entry 2 as {witness} has seen it" in reason
    assert "cut, replaced or removed, or this folder is a copy" in reason


def entries(client: DeployedClient) -> list[ledger.LedgerEntry]:
    return read_ledger(client.state / "ledger.jsonl")


TRIALS: dict[str, Callable[[int, DeployedClient], None]] = {
    "two answers at once on one seed": lambda n, client: race(n, client, (ONE, ONE)),
    "two answers at once on two seeds": lambda n, client: race(n, client, (ONE, TWO)),
    "killed before the answer is sent": kill,
    **{
        f"ledger {loss}": lambda n, client, loss=loss: lose(n, client, loss)
        for loss in ("cut", "removed", "replaced", "copied")
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("trial", TRIALS)
def test_a_sample_of_trials(trial, copy):
    for number in range(SAMPLE):
        TRIALS[trial](number, copy(number))


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("trial", TRIALS)
def test_a_hundred_trials(trial, copy):
    for number in range(ALL):
        TRIALS[trial](number, copy(number))
