"""Recovery of a deployment from a client crash followed by a server crash."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from flwr.app import Context, Message
from flwr.clientapp import ClientApp

from clients.app import app
from clients.faults import sample_fault
from fedkd._flower.control import connect_control
from fedkd._utils.files import read_json, read_jsonl
from fedkd._utils.processes import wait_for_exit
from fedkd.deploy import lifecycle
from fedkd.deploy.certificates import read_public_key
from fedkd.deploy.submit import run_remote
from fedkd.errors import DeployError
from fedkd.experiment.runner import run_scenario
from fedkd.protocol.client_config import read_client_config
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.faults import FaultsConfig
from tests.system.deployment import CLIENTS, Deployment, bring_up, deployed
from tests.system.small import small

pytestmark = pytest.mark.slow
KILLED, SLOW = "work", "travel"
CHUNKS = ((0, 500), (500, 600))
REQUESTS = [f"predict/transfer/{{}}/{start}-{stop}" for start, stop in CHUNKS]
TEST_CHUNKS = ((0, 500), (500, 1000))
DELAY = 110.0  # Long enough for a killed node to be marked offline and reconnect.
TIMEOUT = 240.0


class DropFirstChunk(ClientApp):
    """A ClientApp that drops the first prediction chunk of the client that will be killed."""

    def __call__(self, message: Message, context: Context) -> Message:
        fields = message.content.config_records["request"]
        if fields["request_id"] == REQUESTS[0].format(KILLED):
            raise RuntimeError("lost")
        return app(message, context)


def find_fault_seed(folder: RunDirectory, scenario: Scenario) -> int:
    """Find a fault seed that delays only the first transfer chunk of both affected clients."""
    configs = {
        name: read_client_config(folder.client(CLIENTS.index(name))) for name in (KILLED, SLOW)
    }
    tests = [f"predict/test/{{}}/{start}-{stop}" for start, stop in TEST_CHUNKS]

    def is_delayed(seed: int, name: str, request: str) -> bool:
        faults = FaultsConfig(seed=seed, **scenario.faults.model_dump(exclude={"seed"}))
        config = type(configs[name])(**(vars(configs[name]) | {"faults": faults}))
        fields = {"request_id": request.format(name), "attempt": 0}
        return sample_fault(config, ("predict",), fields) is not None

    for seed in range(10_000):
        if all(
            is_delayed(seed, name, request) == (request == REQUESTS[0])
            for name in configs
            for request in (*REQUESTS, *tests)
        ):
            return seed
    raise AssertionError("no such seed")


def wait_for(condition: Callable[[], bool], seconds: float = TIMEOUT) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


def kill(folder: Path) -> None:
    """Send SIGKILL to a deployment directory's daemon and all its descendants."""
    process = lifecycle.get_daemon(folder).process()
    assert process is not None
    processes = [process, *process.children(recursive=True)]
    for member in processes:
        member.send_signal(signal.SIGKILL)
    assert not wait_for_exit(processes, 30)


def node_status(deployment: Deployment, name: str) -> str:
    key = read_public_key(deployment.server / "nodes" / f"{name}.pub")
    with connect_control(deployment.address, deployment.ca, deployment.token) as control:
        return {node.key: node.status for node in control.nodes()}[key]


def test_run_resumes_after_client_and_server_are_killed(tmp_path: Path) -> None:
    scenario = small(
        tmp_path / "runs",
        data={
            "source": "generated:moods",
            "domain_column": "domain",
            "max_samples": 1600,
            "transfer": {"from": "train", "max_samples": CHUNKS[-1][1], "num_augmented": 0},
        },
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        run={
            "output_dir": str(tmp_path / "runs"),
            "chunk_size": CHUNKS[0][1],
            "max_retries": 0,
            "timeout": TIMEOUT,
        },
        faults={
            "rate": 0.5,
            "kinds": ["delay"],
            "stages": ["predict"],
            "clients": [KILLED, SLOW],
            "delay": DELAY,
        },
    )
    fault_free = scenario.model_copy(update={"faults": FaultsConfig()})
    expected = run_scenario(
        fault_free.model_copy(update={"name": "expected"}), client_app=DropFirstChunk()
    ).seeds[0]
    seed = find_fault_seed(expected, scenario)
    faults = FaultsConfig(seed=seed, **scenario.faults.model_dump(exclude={"seed"}))
    slowed = scenario.model_copy(update={"faults": faults})
    with deployed(tmp_path, slowed, private=expected) as deployment:
        (root,) = (deployment.server / "work").glob("runs/small/*/0")
        folder = RunDirectory(root)
        errors: list[BaseException] = []

        def submit() -> None:
            try:
                run_remote(deployment.scenario, deployment.address, deployment.ca, deployment.token)
            except DeployError as error:
                errors.append(error)

        run = threading.Thread(target=submit)
        run.start()
        client_dir = deployment.client(KILLED)
        # Kill the client after it records the release in its ledger but before it replies.
        request = REQUESTS[0].format(KILLED)
        ledger = client_dir / "state" / "ledger.jsonl"
        wait_for(lambda: ledger.is_file() and request in ledger.read_text())
        kill(client_dir)
        wait_for(lambda: node_status(deployment, KILLED) == "offline")
        bring_up(client_dir)
        # Kill the server between the round checkpoint and distillation.
        wait_for(folder.checkpoint.is_file)
        kill(deployment.server)
        run.join(TIMEOUT)
        assert errors and not folder.done
        assert {p.name for p in folder.transfer_predictions.iterdir()} == set(CLIENTS)
        bring_up(deployment.server)
        wait_for(lambda: all(node_status(deployment, name) == "online" for name in CLIENTS))
        before = len(list(folder.records("wire")))
        run_remote(deployment.scenario, deployment.address, deployment.ca, deployment.token)
        assert folder.done
        assert len(list(folder.records("wire"))) == before, "resuming must not repeat requests"
        assert_recovered(folder, expected, client_dir)


def assert_recovered(folder: RunDirectory, expected: RunDirectory, lost: Path) -> None:
    """Assert that the run matches ``expected`` and that the lost reply is in the client ledger."""
    result, reference = read_json(folder.result), read_json(expected.result)
    assert result["hashes"] == reference["hashes"]
    delivered = [
        e["row_range"] for e in read_jsonl(folder.transfer_predictions / KILLED / "received.jsonl")
    ]
    assert delivered == [list(CHUNKS[1])], "the client must rejoin for the second chunk"
    ledger = lost / "state" / "ledger.jsonl"
    requests = [entry["request"] for entry in read_jsonl(ledger)]
    assert len(requests) == len(set(requests)) == ledger.read_text().count("\n")
    accepted = {entry["request"] for entry in folder.records("ledger") if entry["client"] == KILLED}
    assert set(requests) - accepted == {REQUESTS[0].format(KILLED)}
    failures = [e for e in folder.records("events") if e["event"] == "unusable reply"]
    assert {(e["client"], e["request"]) for e in failures} == {(KILLED, REQUESTS[0].format(KILLED))}
