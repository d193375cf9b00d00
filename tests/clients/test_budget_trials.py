"""Tests that races, crashes and lost files never let a client exceed its privacy budget.

Trials fork this process to avoid import time, so each takes milliseconds.
"""

import json
import os
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from clients.client import load_client
from clients.teachers.classifier_client import ClassifierClient
from fedkd.data.types.storage import fingerprint
from fedkd.federation.privacy import budget, ledger
from fedkd.federation.privacy.accountant import PrivacyEvent, compute_epsilon
from fedkd.federation.privacy.ledger import read_ledger
from fedkd.federation.protocol.messages import parse_release, read_refusal
from tests.clients.conftest import DeployedClient
from tests.clients.simulated import remove_teacher

RUN_A, RUN_B = "aaaaaaaaaaaa/0", "bbbbbbbbbbbb/1"
NUM_TRIALS, NUM_SOAK_TRIALS = 5, 100
MECHANISM = {"name": "pate", "num_teachers": 2, "noise_scale": 40.0}
# Covers exactly 100 predictions.
EPSILON = compute_epsilon([PrivacyEvent("gaussian", 40.0 / 2**0.5, 100)], 1e-5) + 1e-6
EXHAUSTED = ["BudgetError", "epsilon", None]

Refusal = list[str | None] | None  # Error type, key and code, or None on success.


@pytest.fixture(scope="module")
def template_client(trained, tmp_path_factory) -> DeployedClient:
    """A client with cached but unreleased predictions for two runs."""
    client = DeployedClient(tmp_path_factory.mktemp("ready") / "state", trained)
    for run in (RUN_A, RUN_B):
        remove_teacher(client.directory(run))
        client.set_policy(run, epsilon=EPSILON, mechanism=MECHANISM)
        loaded = load_client(client.directory(run))
        texts = loaded.public_inputs("transfer")
        ClassifierClient(loaded).release_predictions("transfer", (0, 1), fingerprint(texts))
        assert loaded.noise_key.secret
    return client


@pytest.fixture
def make_client(template_client, tmp_path) -> Callable[[object], DeployedClient]:
    """A factory that copies the client for one trial."""

    def make(name: object) -> DeployedClient:
        state = tmp_path / str(name) / "state"
        shutil.copytree(template_client.state, state)
        return DeployedClient(state, template_client.prepared)

    return make


def fork(action: Callable[[], Refusal]) -> tuple[int, int]:
    """Run ``action`` in a child process and return its PID and a pipe with its JSON result."""
    read, write = os.pipe()
    process = os.fork()
    if process == 0:
        try:
            os.write(write, json.dumps(action()).encode())
        finally:
            os._exit(0)
    os.close(write)
    return process, read


def outcome(child: tuple[int, int]) -> Refusal:
    """Wait for a child process and return its result."""
    process, read = child
    with os.fdopen(read) as pipe:
        text = pipe.read()
    os.waitpid(process, 0)
    result: Refusal = json.loads(text)
    return result


def predict(client: DeployedClient, run: str, start: int, stop: int, **fields: object) -> Refusal:
    """Request predictions for a range of samples and return the refusal, if any."""
    reply = client.request(
        run, "predict_transfer", f"{start}-{stop}", start=start, stop=stop, **fields
    )
    refusal = read_refusal(reply)
    return None if refusal is None else [refusal.error, refusal.key, refusal.code]


def race(index: int, client: DeployedClient, runs: tuple[str, str]) -> None:
    """Send two concurrent requests, of which the budget covers only one."""
    start = time.monotonic() + 0.02

    def action(run: str, row_range: tuple[int, int]) -> Callable[[], Refusal]:
        def wait_and_predict() -> Refusal:
            time.sleep(max(0.0, start - time.monotonic()))
            return predict(client, run, *row_range)

        return wait_and_predict

    children = [
        fork(action(run, row_range))
        for run, row_range in zip(runs, ((0, 60), (60, 120)), strict=True)
    ]
    assert [outcome(child) for child in children] in ([None, EXHAUSTED], [EXHAUSTED, None])
    assert [entry["event"]["count"] for entry in entries(client)] == [60]


def kill(index: int, client: DeployedClient) -> None:
    """Kill the client between the budget check and the reply, then retry the request."""

    def die(*arguments: object) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    def write_partial_line(path: Path, record: dict[str, object]) -> None:
        text = json.dumps(record)
        with path.open("a") as file:
            file.write(text[: 1 + index * 37 % len(text)])
        die()

    patches = [
        (ledger, "append_jsonl", write_partial_line),
        (budget, "fsync", die),
        (budget, "_write_spent", die),
    ]
    assert all(hasattr(module, name) for module, name, _ in patches)

    def action() -> None:
        if index % 4 < 3:
            setattr(*patches[index % 4])
        else:
            signal.setitimer(signal.ITIMER_REAL, 1e-4 + index % 25 * 4e-4)
            signal.signal(signal.SIGALRM, die)
        predict(client, RUN_A, 0, 60)

    process, read = fork(action)
    os.close(read)
    os.waitpid(process, 0)
    first, again = (client.request(RUN_A, "predict_transfer", "0-60", stop=60) for _ in range(2))
    probs = [parse_release(content, "0-60").arrays["probs"] for content in (first, again)]
    np.testing.assert_array_equal(*probs)
    assert predict(client, RUN_B, 60, 120) == EXHAUSTED
    assert [entry["event"]["count"] for entry in entries(client)] == [60]


def damage_state(index: int, client: DeployedClient, damage: str) -> None:
    """Damage the state so that only the ledger, ``spent.json`` or the server is up to date."""
    state = client.state
    assert predict(client, RUN_A, 0, 30) is None
    older = shutil.copytree(state, state.with_name("older"))
    assert predict(client, RUN_B, 30, 60) is None and predict(client, RUN_A, 60, 90) is None
    newest = entries(client)[-1]
    seen = {"ledger_number": newest["number"], "ledger_hash": newest["hash"]}
    intact = ("ledger", "spent.json", "server")[index % 3]
    if intact == "ledger":
        (state / "spent.json").unlink()
        assert predict(client, RUN_A, 90, 120) == EXHAUSTED
        return
    file = state / "ledger.jsonl"
    lines = file.read_bytes().splitlines(keepends=True)
    file.unlink()
    if damage == "truncated":
        file.write_bytes(b"".join(lines[: 1 + index % 2]) + lines[2][: index % 50])
    elif damage != "removed":
        shutil.copy(older / file.name, file)
    if intact == "server":
        (state / "spent.json").unlink()
        if damage == "copied":
            shutil.rmtree(state)
            older.rename(state)
    fields, key = (seen, "ledger_number") if intact == "server" else ({}, None)
    assert predict(client, RUN_A, 90, 120, **fields) == ["LedgerError", key, "ledger_truncated"]


def entries(client: DeployedClient) -> list[ledger.LedgerEntry]:
    return read_ledger(client.state / "ledger.jsonl")


TRIALS: dict[str, Callable[[int, DeployedClient], None]] = {
    "race within one run": lambda n, client: race(n, client, (RUN_A, RUN_A)),
    "race between two runs": lambda n, client: race(n, client, (RUN_A, RUN_B)),
    "killed before replying": kill,
    **{
        f"ledger {damage}": lambda n, client, damage=damage: damage_state(n, client, damage)
        for damage in ("truncated", "removed", "replaced", "copied")
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("trial", TRIALS)
def test_privacy_budget_is_enforced_under_races_crashes_and_file_loss(trial, make_client):
    for index in range(NUM_TRIALS):
        TRIALS[trial](index, make_client(index))


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("trial", TRIALS)
def test_privacy_budget_is_enforced_over_100_fault_trials(trial, make_client):
    for index in range(NUM_SOAK_TRIALS):
        TRIALS[trial](index, make_client(index))
