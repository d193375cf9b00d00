"""Seeded fault schedules: nothing is lost, nothing is used twice, and a reason for every stop."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import get_args

import numpy as np
import pytest

from clients.app import app
from fedkd._utils.files import read_json, read_jsonl, write_json
from fedkd.engines.inline import InlineGrid
from fedkd.errors import QuorumError
from fedkd.experiment.prepare import prepare_run
from fedkd.methods import parse_methods
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.scenario.faults import FaultKind, FaultsConfig
from server.classification.protocol import ClientReplies, run_protocol
from server.classification.run import protocol_settings
from server.requests import RequestDispatcher
from server.task import RunContext
from tests.system.small import small

KINDS, STAGES = get_args(FaultKind), FaultsConfig().stages
SCHEDULES = 200


def scenario(out: Path) -> Scenario:
    return small(
        out,
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 1},
        method=[{"name": "knot", "weights": "bias"}],
        run={"output_dir": str(out), "chunk_size": 64, "backoff": 0.0},
        release={"num_bias_inputs": 50},
    )


def ask(plan: Scenario, folder: RunDirectory, retries: int, deadline: float) -> ClientReplies:
    """Carry out the protocol alone, without students."""
    grid = InlineGrid(app, 4, {"seed": 0, "run-folder": str(folder.root.resolve())})
    settings = protocol_settings(RunContext(grid, plan, 0, folder), parse_methods(plan.method))
    return run_protocol(RequestDispatcher(grid, folder, retries, deadline), settings)


@pytest.fixture(scope="module")
def answered(tmp_path_factory) -> tuple[RunDirectory, ClientReplies]:
    """Clients without faults, which have trained and answered once."""
    plan = scenario(tmp_path_factory.mktemp("answered"))
    folder = prepare_run(plan, 0)
    return folder, ask(plan, folder, 0, 600.0)


def with_faults(honest: RunDirectory, out: Path, number: int) -> RunDirectory:
    """Copy the clients without what the server and the ledgers hold, and give them faults."""
    folder = RunDirectory(out)
    records = ("ledger.jsonl", "events.jsonl", "wire.jsonl")
    ignored = shutil.ignore_patterns("teacher_predictions", "test_predictions", *records)
    shutil.copytree(honest.root, folder.root, ignore=ignored)
    mixed = number % 3 == 0
    faults = {
        "seed": number,
        "rate": float(np.random.default_rng(number).choice([0.2, 0.5, 0.9])),
        "kinds": KINDS if mixed else [KINDS[number % len(KINDS)]],
        "stages": STAGES if mixed else [STAGES[number // len(KINDS) % len(STAGES)]],
        "delay": 0.3 if number % 16 == 1 else 0.0,
    }
    for index in range(4):
        file = folder.client(index) / "client.json"
        write_json(file, read_json(file) | {"faults": faults})
    return folder


def carry_out(numbers: Iterable[int], answered, out: Path) -> Counter[str]:
    """Run schedules, check what each leaves behind, and count how they went."""
    honest, expected = answered
    seen: Counter[str] = Counter()
    for number in numbers:
        plan, folder = scenario(out), with_faults(honest, out / str(number), number)
        try:
            answers = ask(plan, folder, plan.run.max_retries, 0.2)
        except QuorumError as error:
            assert "Try" in str(error)
            seen["stopped"] += 1
        else:
            seen["completed"] += 1
            check_predictions(answers, expected)
        check_records(folder)
        seen.update(event["event"] for event in folder.records("events"))
        shutil.rmtree(folder.root)
    return seen


def test_a_sample_of_fault_schedules(answered, tmp_path):
    seen = carry_out(range(0, SCHEDULES, 41), answered, tmp_path)
    assert seen["completed"] > 2 and seen["unusable reply"] > 5


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("part", range(8))
def test_two_hundred_fault_schedules(part, answered, tmp_path):
    seen = carry_out(range(part, SCHEDULES, 8), answered, tmp_path)
    assert seen["completed"] > 10 and seen["unusable reply"] > 50


def check_predictions(answers: ClientReplies, expected: ClientReplies) -> None:
    """What was accepted equals the honest answers; what was not is marked absent."""
    for intake, honest in ((answers.transfer, expected.transfer), (answers.test, expected.test)):
        for index, client in enumerate(intake.clients):
            rows = slice(None) if intake.mask is None else intake.mask[index]
            accepted = np.load(intake.path(client))[rows]
            assert len(accepted)
            np.testing.assert_array_equal(accepted, np.load(honest.path(client))[rows])
    if answers.transfer.bias is not None:
        names = list(expected.transfer.clients)
        rows = [names.index(client) for client in answers.transfer.clients]
        np.testing.assert_array_equal(answers.transfer.bias, expected.transfer.bias[rows])


def check_records(folder: RunDirectory) -> None:
    """Every accepted block stands once in the ledger of the server and in that of its client."""
    server = list(folder.records("ledger"))
    requests = [entry["request"] for entry in server]
    assert len(requests) == len(set(requests)), "a release was used twice"
    received = [
        f"predict/{name}/{home.name}/{entry['row_range'][0]}-{entry['row_range'][1]}"
        for name, place in (
            ("transfer", folder.transfer_predictions),
            ("test", folder.test_predictions),
        )
        for home in place.glob("*")
        for entry in read_jsonl(home / "received.jsonl")
    ]
    assert sorted(r for r in requests if r.startswith("predict/")) == sorted(received)
    sent = {
        entry["request"]: entry["sha256"]
        for index in range(4)
        for entry in read_jsonl(folder.client(index) / "ledger.jsonl")
    }
    for entry in server:
        assert sent[entry["request"]] == entry["sha256"]
