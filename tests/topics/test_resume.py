"""Tests that topic runs are reproducible across interruptions, faults and backends."""

from __future__ import annotations

import pytest

from clients.app import app
from clients.client import load_client
from clients.topics.client import load_topic_client
from fedkd._utils.files import read_json, read_rows
from fedkd.app.engines.inline import InlineGrid
from fedkd.app.experiment.prepare import prepare_run
from fedkd.app.experiment.runner import run_scenario
from fedkd.data.types.storage import fingerprint
from fedkd.errors import ReleaseError
from server.run import run_seed
from tests.errors import raises
from tests.topics.small_run import small_topics


class Killed(BaseException):
    """Simulates the process being killed."""


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, 2])
def test_resumed_run_matches_uninterrupted_run_without_retraining(tmp_path, rounds):
    """The run is killed while it collects the predictions of its last round."""
    uninterrupted, scenario = (
        small_topics(tmp_path / name, rounds={"count": rounds}) for name in ("whole", "killed")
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
    faults = {"rate": 0.4, "seed": 3, "kinds": ["nan", "corrupt", "replay", "drop", "oversize"]}
    run = {
        "output_dir": str(tmp_path / "faulty"),
        "chunk_size": 150,
        "backoff": 0.0,
        "max_retries": 8,
    }
    faulty = run_scenario(small_topics(tmp_path, faults=faults, run=run)).seeds[0]
    assert any(e["event"] == "unusable reply" for e in faulty.records("events"))
    hashes = [read_json(f.result)["hashes"]["teacher_predictions"] for f in (honest, faulty)]
    assert hashes[0] == hashes[1]


def test_topic_client_predicts_idempotently_and_rejects_invalid_requests(recorded):
    folder = recorded.run.seeds[0]
    client, checkpoint = (
        load_topic_client(load_client(folder.client(0))),
        read_json(folder.topics_checkpoint(0)),
    )
    fields = {
        "transfer_id": fingerprint(read_rows(folder.public / "transfer.jsonl")["text"]),
        "vocabulary_id": checkpoint["vocabulary_id"],
        "round": 0,
        "temperature": 2.0,
        "soft_label": "bn",
        "start": 0,
        "stop": 50,
    }
    first, second = (client.release_predictions(fields) for _ in range(2))
    assert all((first.arrays[k] == second.arrays[k]).all() for k in first.arrays)
    for invalid, key in (
        ({"start": 5, "stop": 5}, "row_range"),
        ({"transfer_id": "0" * 64}, "transfer_id"),
        ({"vocabulary_id": "f" * 64}, "round"),
        ({"vocabulary_id": "../x"}, "vocabulary_id"),
        ({"soft_label": "other", "temperature": 9.0}, "query"),
    ):
        with raises(ReleaseError, key=key):
            client.release_predictions(fields | invalid)
    words = "\n".join(checkpoint["vocabulary"])
    with raises(ReleaseError, key="vocabulary_id"):
        client.train({"vocabulary": words, "vocabulary_id": "0" * 64, "round": 0})
