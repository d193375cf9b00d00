"""Real machines that die: a node in mid-answer, then the server between intake and distillation."""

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
LOST, SLOW = "work", "travel"
BLOCKS = ((0, 500), (500, 600))
REQUESTS = [f"predict/transfer/{{}}/{start}-{stop}" for start, stop in BLOCKS]
TEST_BLOCKS = ((0, 500), (500, 1000))
DELAY = 110.0  # longer than it takes to notice a dead node and let it in again
PATIENCE = 240.0


class LosesOneBlock(ClientApp):
    """The real app, where the lost client's first answer never gets out."""

    def __call__(self, message: Message, context: Context) -> Message:
        fields = message.content.config_records["request"]
        if fields["request_id"] == REQUESTS[0].format(LOST):
            raise RuntimeError("lost")
        return app(message, context)


def slow_first_block(folder: RunDirectory, scenario: Scenario) -> int:
    """Return the seed of faults that delays the first answers of two clients and no other."""
    configs = {
        name: read_client_config(folder.client(CLIENTS.index(name))) for name in (LOST, SLOW)
    }
    tests = [f"predict/test/{{}}/{start}-{stop}" for start, stop in TEST_BLOCKS]

    def hits(seed: int, name: str, request: str) -> bool:
        faults = FaultsConfig(seed=seed, **scenario.faults.model_dump(exclude={"seed"}))
        config = type(configs[name])(**(vars(configs[name]) | {"faults": faults}))
        fields = {"request_id": request.format(name), "attempt": 0}
        return sample_fault(config, ("predict",), fields) is not None

    for seed in range(10_000):
        if all(
            hits(seed, name, request) == (request == REQUESTS[0])
            for name in configs
            for request in (*REQUESTS, *tests)
        ):
            return seed
    raise AssertionError("no such seed")


def wait_for(what: Callable[[], bool], seconds: float = PATIENCE) -> None:
    end = time.monotonic() + seconds
    while not what():
        assert time.monotonic() < end, "waited in vain"
        time.sleep(0.02)


def kill(folder: Path) -> None:
    """End a folder's process and all it started as a power cut does."""
    process = lifecycle.get_daemon(folder).process()
    assert process is not None
    family = [process, *process.children(recursive=True)]
    for one in family:
        one.send_signal(signal.SIGKILL)
    assert not wait_for_exit(family, 30)


def node_status(here: Deployment, name: str) -> str:
    key = read_public_key(here.server / "nodes" / f"{name}.pub")
    with connect_control(here.address, here.ca, here.token) as control:
        return {node.key: node.status for node in control.nodes()}[key]


def test_node_and_server_die_and_nothing_is_lost(tmp_path: Path) -> None:
    scenario = small(
        tmp_path / "runs",
        data={
            "source": "generated:moods",
            "domain_column": "domain",
            "max_samples": 1600,
            "transfer": {"from": "train", "max_samples": BLOCKS[-1][1]},
        },
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        run={
            "output_dir": str(tmp_path / "runs"),
            "chunk_size": BLOCKS[0][1],
            "max_retries": 0,
            "timeout": PATIENCE,
        },
        faults={
            "rate": 0.5,
            "kinds": ["delay"],
            "stages": ["predict"],
            "clients": [LOST, SLOW],
            "delay": DELAY,
        },
    )
    quick = scenario.model_copy(update={"faults": FaultsConfig()})
    expected = run_scenario(
        quick.model_copy(update={"name": "expected"}), client_app=LosesOneBlock()
    ).seeds[0]
    seed = slow_first_block(expected, scenario)
    faults = FaultsConfig(seed=seed, **scenario.faults.model_dump(exclude={"seed"}))
    slowed = scenario.model_copy(update={"faults": faults})
    with deployed(tmp_path, slowed, private=expected) as here:
        (home,) = (here.server / "work").glob("runs/small/*/0")
        folder = RunDirectory(home)
        told: list[BaseException] = []

        def submit() -> None:
            try:
                run_remote(here.scenario, here.address, here.ca, here.token)
            except DeployError as error:
                told.append(error)

        run = threading.Thread(target=submit)
        run.start()
        own = here.client(LOST)
        # The client has written its ledger and sleeps before it sends: the middle of an answer.
        request = REQUESTS[0].format(LOST)
        ledger = own / "state" / "ledger.jsonl"
        wait_for(lambda: ledger.is_file() and request in ledger.read_text())
        kill(own)
        wait_for(lambda: node_status(here, LOST) == "offline")
        bring_up(own)
        # The round is over and distillation has not begun.
        wait_for(folder.checkpoint.is_file)
        kill(here.server)
        run.join(PATIENCE)
        assert told and not folder.done
        assert {p.name for p in folder.transfer_predictions.iterdir()} == set(CLIENTS)
        bring_up(here.server)
        wait_for(lambda: all(node_status(here, name) == "online" for name in CLIENTS))
        before = len(list(folder.records("wire")))
        run_remote(here.scenario, here.address, here.ca, here.token)
        assert folder.done
        assert len(list(folder.records("wire"))) == before, "nobody was asked again"
        check_against(folder, expected, own)


def check_against(folder: RunDirectory, expected: RunDirectory, lost: Path) -> None:
    """The run equals the one without the lost reply, and the ledgers tell of everything."""
    one, two = read_json(folder.result), read_json(expected.result)
    assert one["hashes"] == two["hashes"]
    delivered = [
        e["row_range"] for e in read_jsonl(folder.transfer_predictions / LOST / "received.jsonl")
    ]
    assert delivered == [list(BLOCKS[1])], "it came back for the next block"
    ledger = lost / "state" / "ledger.jsonl"
    requests = [entry["request"] for entry in read_jsonl(ledger)]
    assert len(requests) == len(set(requests)) == ledger.read_text().count("\n")
    taken = {entry["request"] for entry in folder.records("ledger") if entry["client"] == LOST}
    assert set(requests) - taken == {REQUESTS[0].format(LOST)}
    reasons = [e for e in folder.records("events") if e["event"] == "unusable reply"]
    assert {(e["client"], e["request"]) for e in reasons} == {(LOST, REQUESTS[0].format(LOST))}
