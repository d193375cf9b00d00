"""Kills, faults and further rounds end in the same students."""

from __future__ import annotations

import pytest

from clients.app import app
from clients.client import load_client
from clients.topics.client import load_topic_client
from fedkd._utils.files import read_json, read_rows
from fedkd.engines.inline import InlineGrid
from fedkd.errors import ReleaseError
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.runner import run_scenario
from fedkd.protocol.release import fingerprint
from server.run import run_seed
from tests.topics.small_run import small_topics


class Killed(BaseException):
    """Ends a run where it stands."""


@pytest.mark.slow
@pytest.mark.parametrize("rounds", [1, 2])
def test_a_killed_run_goes_on_to_the_same_students(tmp_path, rounds):
    """It is killed among the answers of its last round; what was trained is not trained again."""
    whole, scenario = (
        small_topics(tmp_path / name, topics={"rounds": rounds}) for name in ("whole", "killed")
    )
    folder = prepare_run(scenario, 0)

    def kill(direction, message, data):
        answers = list(folder.transfer_predictions.glob(f"*/round-{rounds - 1}-*.npz"))
        if direction == "up" and len(answers) > 4:
            raise Killed

    config = {"seed": 0, "run-folder": str(folder.root)}
    with pytest.raises(Killed):
        run_seed(InlineGrid(app, 3, config, kill), scenario, 0, folder)
    assert folder.topics_checkpoint(0).is_file() == (rounds == 2)
    trained = list(folder.clients.rglob("metrics.json"))
    times = [file.stat().st_mtime_ns for file in trained]
    assert len(trained) == 3 * rounds
    results = [read_json(run_scenario(s).seeds[0].result) for s in (whole, scenario)]
    assert results[0]["hashes"] == results[1]["hashes"]
    assert results[0]["methods"] == results[1]["methods"]
    assert [file.stat().st_mtime_ns for file in trained] == times


@pytest.mark.slow
def test_spoilt_answers_are_rejected_and_asked_for_again(tmp_path):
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
    intakes = [read_json(f.result)["hashes"]["teacher_predictions"] for f in (honest, faulty)]
    assert intakes[0] == intakes[1]


def test_a_client_answers_a_repeated_request_from_its_cache_and_refuses_others(finished):
    folder = finished.run.seeds[0]
    client, sealed = (
        load_topic_client(load_client(folder.client(0))),
        read_json(folder.topics_checkpoint(0)),
    )
    fields = {
        "transfer_id": fingerprint(read_rows(folder.public / "transfer.jsonl")["text"]),
        "vocabulary_id": sealed["vocabulary_id"],
        "round": 0,
        "temperature": 2.0,
        "soft_label": "bn",
        "start": 0,
        "stop": 50,
    }
    first, second = (client.release_predictions(fields) for _ in range(2))
    assert all((first.arrays[k] == second.arrays[k]).all() for k in first.arrays)
    for wrong, reason in (
        ({"start": 5, "stop": 5}, "rows"),
        ({"transfer_id": "0" * 64}, "transfer_id"),
        ({"vocabulary_id": "f" * 64}, "train.topics"),
        ({"vocabulary_id": "../x"}, "digest"),
        ({"soft_label": "other", "temperature": 9.0}, "soft_label"),
    ):
        with pytest.raises(ReleaseError, match=reason):
            client.release_predictions(fields | wrong)
    words = "\n".join(sealed["vocabulary"])
    with pytest.raises(ReleaseError, match="vocabulary_id"):
        client.train({"vocabulary": words, "vocabulary_id": "0" * 64, "round": 0})


@pytest.mark.slow
def test_ray_gives_the_same_students(tmp_path):
    pytest.importorskip("ray")
    hashes = []
    for backend in ("inline", "ray"):
        run = {"output_dir": str(tmp_path / backend), "chunk_size": 150, "backend": backend}
        folder = run_scenario(small_topics(tmp_path, run=run)).seeds[0]
        hashes.append(read_json(folder.result)["hashes"])
    assert hashes[0] == hashes[1]
