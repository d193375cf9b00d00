"""Tests that seeded fault injection never loses, duplicates or corrupts an accepted release."""

import shutil
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import get_args
from unittest import mock

import numpy as np
import pytest

from clients.simulation import faults as injection
from clients.simulation.app import app
from fedkd._utils.json_lines import read_jsonl
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.run.run_files import prepare_run
from fedkd.app.scenario.config import Scenario
from fedkd.errors import QuorumError
from fedkd.federation.faults import FaultKind, FaultsConfig
from fedkd.federation.misbehavior import Misbehavior
from fedkd.federation.run_directory import RunDirectory
from fedkd.pipeline.queries import Queries
from server.classifier_server import protocol_settings
from server.context import RunContext
from server.requests import RequestDispatcher
from server.round_collector import RoundCollector
from server.runtime import GridFederation
from server.steps.teacher_replies import ClientReplies
from tests.end_to_end.small import small

KINDS, STAGES = get_args(FaultKind), FaultsConfig().stages
SCHEDULES = 200


def scenario(out: Path) -> Scenario:
    return small(
        out,
        public=True,
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 1},
        method=[{"name": "knot", "weights": "bias"}],
        run={"output_dir": str(out), "chunk_size": 128},
        release={"num_bias_inputs": 50},
    )


def collect_replies(
    plan: Scenario, folder: RunDirectory, retries: int, timeout: float
) -> ClientReplies:
    """Collect the clients' predictions without training students."""
    grid = InlineGrid(app, 4, {"seed": 0, "run-folder": str(folder.root.resolve())})
    context = RunContext(grid, plan.plan, 0, folder)
    queries = Queries(context.transfer.inputs)
    settings = protocol_settings(context, queries)
    context.dispatcher = RequestDispatcher(grid, folder, retries, timeout)
    federation = GridFederation(context, plan.plan.algorithm, {})
    teachers = RoundCollector(context, federation, folder, settings, queries, (), None)
    teachers.predict()
    return teachers.received


@pytest.fixture(scope="module")
def fault_free(tmp_path_factory) -> tuple[RunDirectory, ClientReplies]:
    """The run directory and client replies of a fault-free protocol run."""
    plan = scenario(tmp_path_factory.mktemp("fault-free"))
    folder = prepare_run(plan, 0)
    return folder, collect_replies(plan, folder, 0, 600.0)


def with_faults(honest: RunDirectory, out: Path, seed: int) -> RunDirectory:
    """Copy a run without its received predictions and logs, and add a fault schedule."""
    folder = RunDirectory(out)
    records = ("ledger.jsonl", "events.jsonl", "wire.jsonl")
    ignored = shutil.ignore_patterns("teacher_predictions", "test_predictions", *records)
    shutil.copytree(honest.root, folder.root, ignore=ignored)
    mixed = seed % 3 == 0
    faults = {
        "rate": float(np.random.default_rng(seed).choice([0.2, 0.5, 0.9])),
        "kinds": KINDS if mixed else [KINDS[seed % len(KINDS)]],
        "stages": STAGES if mixed else [STAGES[seed // len(KINDS) % len(STAGES)]],
    }
    for index in range(4):
        Misbehavior(faults=FaultsConfig(**faults)).write(folder.client(index))
    return folder


def fault_draws(seed: int):
    """Draw the faults as in a run with another seed. A few schedules have delays that time out."""
    make_rng = injection.make_rng
    return mock.patch.multiple(
        injection,
        make_rng=lambda _, *rest: make_rng(seed, *rest),
        DELAY_SECONDS=0.3 if seed % 16 == 1 else 0.0,
    )


def run_schedules(seeds: Iterable[int], fault_free, out: Path) -> Counter[str]:
    """Run fault schedules, check the invariants, and count outcomes and events."""
    honest, expected = fault_free
    counts: Counter[str] = Counter()
    for seed in seeds:
        plan, folder = scenario(out), with_faults(honest, out / str(seed), seed)
        try:
            with fault_draws(seed):
                replies = collect_replies(plan, folder, plan.run.max_retries, 0.2)
        except QuorumError as error:
            assert error.key == "clients.quorum" and error.hint
            counts["stopped"] += 1
        else:
            counts["completed"] += 1
            check_predictions(replies, expected)
        check_records(folder)
        counts.update(event["event"] for event in folder.records("events"))
        shutil.rmtree(folder.root)
    return counts


@pytest.mark.slow
def test_protocol_invariants_hold_under_sampled_fault_schedules(fault_free, tmp_path):
    counts = run_schedules(range(0, SCHEDULES, 41), fault_free, tmp_path)
    assert counts["completed"] > 2 and counts["unusable reply"] > 5


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("part", range(8))
def test_protocol_invariants_hold_under_all_fault_schedules(part, fault_free, tmp_path):
    counts = run_schedules(range(part, SCHEDULES, 8), fault_free, tmp_path)
    assert counts["completed"] > 10 and counts["unusable reply"] > 50


def check_predictions(replies: ClientReplies, expected: ClientReplies) -> None:
    """Assert that all predictions not masked as missing equal those of the fault-free run."""
    for predictions, honest in (
        (replies.transfer, expected.transfer),
        (replies.test, expected.test),
    ):
        for index, client in enumerate(predictions.clients):
            rows = slice(None) if predictions.mask is None else predictions.mask[index]
            accepted = np.load(predictions.path(client))[rows]
            assert len(accepted)
            np.testing.assert_array_equal(accepted, np.load(honest.path(client))[rows])
    if replies.transfer.bias is not None:
        names = list(expected.transfer.clients)
        rows = [names.index(client) for client in replies.transfer.clients]
        np.testing.assert_array_equal(replies.transfer.bias, expected.transfer.bias[rows])


def check_records(folder: RunDirectory) -> None:
    """Assert that each accepted chunk has one server ledger entry that matches the client's."""
    server = list(folder.records("ledger"))
    requests = [entry["request"] for entry in server]
    assert len(requests) == len(set(requests)), "a release was used twice"
    received = [
        f"predict/{name}/{client_dir.name}/{entry['row_range'][0]}-{entry['row_range'][1]}"
        for name, directory in (
            ("transfer", folder.transfer_predictions),
            ("test", folder.test_predictions),
        )
        for client_dir in directory.glob("*")
        for entry in read_jsonl(client_dir / "received.jsonl")
    ]
    assert sorted(r for r in requests if r.startswith("predict/")) == sorted(received)
    sent = {
        entry["request"]: entry["sha256"]
        for index in range(4)
        for entry in read_jsonl(folder.client(index) / "ledger.jsonl")
    }
    for entry in server:
        assert sent[entry["request"]] == entry["sha256"]
