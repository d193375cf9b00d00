"""Tests that topic runs are reproducible across interruptions, faults and backends."""

from __future__ import annotations

import pytest

from clients.app import app
from fedkd._utils.files import read_json
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.run.run_files import prepare_run
from fedkd.app.run.runner import run_scenario
from fedkd.errors import ReleaseError
from server.run import run_seed
from tests.errors import raises
from tests.topics.requests import take
from tests.topics.small_run import small_topics


class Killed(BaseException):
    """Simulates the process being killed."""


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, 2])
def test_resumed_run_matches_uninterrupted_run_without_retraining(tmp_path, rounds):
    """The run is killed while it collects the predictions of its last round."""
    uninterrupted, scenario = (
        small_topics(tmp_path / name, algorithm={"rounds": rounds}) for name in ("whole", "killed")
    )
    folder = prepare_run(scenario, 0)

    def kill(direction, message, data):
        received = list(folder.transfer_predictions.glob(f"*/round-{rounds - 1}-*.npz"))
        if direction == "up" and len(received) > 4:
            raise Killed

    config = {"seed": 0, "run-folder": str(folder.root)}
    with pytest.raises(Killed):
        run_seed(InlineGrid(app, 3, config, kill), scenario.plan, 0, folder)
    assert folder.topics_checkpoint(0).is_file() == (rounds == 2)
    trained = list(folder.clients.rglob("metrics.json"))
    mtimes = [file.stat().st_mtime_ns for file in trained]
    assert len(trained) == 3 * rounds
    results = [read_json(run_scenario(s).seeds[0].result) for s in (uninterrupted, scenario)]
    assert results[0]["hashes"] == results[1]["hashes"]
    assert results[0]["methods"] == results[1]["methods"]
    assert [file.stat().st_mtime_ns for file in trained] == mtimes


@pytest.mark.slow
def test_injected_faults_do_not_change_teacher_predictions(tmp_path):
    honest = run_scenario(small_topics(tmp_path / "honest")).seeds[0]
    faults = {"rate": 0.4, "kinds": ["nan", "corrupt", "replay", "drop", "oversize"]}
    run = {
        "output_dir": str(tmp_path / "faulty"),
        "chunk_size": 150,
        "max_retries": 8,
    }
    faulty = run_scenario(small_topics(tmp_path, faults=faults, run=run)).seeds[0]
    assert any(e["event"] == "unusable reply" for e in faulty.records("events"))
    hashes = [read_json(f.result)["hashes"]["teacher_predictions"] for f in (honest, faulty)]
    assert hashes[0] == hashes[1]


def test_topic_client_predicts_idempotently_and_rejects_invalid_requests(recorded):
    client = recorded.run.seeds[0].client(0)
    rows = {"start": 0, "stop": 50}
    first = take(client, "topics", **rows)
    second = take(client, "topics", **rows, temperature=9.0, soft_label="repo")  # They are ignored.
    assert all((first.arrays[k] == second.arrays[k]).all() for k in first.arrays)
    for invalid, key in (
        ({"start": 5, "stop": 5}, "row_range"),
        ({"stop": 201}, "row_range"),
        ({"transfer_id": "0" * 64}, "transfer_id"),
        ({"inputs": "f" * 64}, "inputs"),
        ({"inputs": "../x"}, "inputs"),
    ):
        with raises(ReleaseError, key=key):
            take(client, "topics", **rows | invalid)
