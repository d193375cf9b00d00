"""Tests that malicious replies have no more effect than the sender dropping out."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import RecordDict

from fedkd.app.scenario.config import Scenario
from fedkd.federation.protocol.messages import release_content
from fedkd.federation.protocol.release import Release
from server.release_store import PublicSet
from server.requests import Request
from server.steps.prediction_store import PredictionStore
from tests.end_to_end.hostile import (
    CLASSIFICATION,
    PREDICTIONS,
    SECURE_AGGREGATION,
    TOPICS,
    HostileClients,
)
from tests.end_to_end.small import brief, run, same_result, small
from tests.errors import events
from tests.server.clients import CLIENTS, dispatcher, failures
from tests.topics.small_run import small_topics

pytestmark = pytest.mark.usefixtures("few_test_texts")

BOW = {"model": "bow", "hidden_size": 16, "epochs": 3}
RUN = {"chunk_size": 64, "max_retries": 40}


def classifiers(out: Path) -> Scenario:
    return small(
        out,
        clients={"count": 4, "partition": {"by": "domain"}, "quorum": 3},
        teacher=BOW,
        student=BOW,
        method=[{"name": "cross-entropy"}, {"name": "lelp", "num_subclasses": 3}],
        release={"encoding": "float32"},
        algorithm={"name": "one-shot"},  # In rounds, a client that only crashes would rejoin.
        run=RUN | {"output_dir": str(out)},
    )


def topic_models(out: Path) -> Scenario:
    clients = {"count": 4, "partition": {"by": "dirichlet", "alpha": 0.5}, "quorum": 3}
    return small_topics(out, clients=clients, run=RUN | {"output_dir": str(out)})


def secure_aggregation(out: Path) -> Scenario:
    return brief(
        out,
        clients={"count": 5, "partition": {"by": "dirichlet", "alpha": 0.5}, "quorum": 4},
        privacy={"secure_aggregation": True},
        method=[{"name": "cross-entropy"}],
        run=RUN | {"output_dir": str(out)},
    )


def test_malicious_client_reply_cases_have_68_distinct_names():
    names = [
        n
        for table in (CLASSIFICATION, TOPICS, SECURE_AGGREGATION)
        for r in table.values()
        for n in r
    ]
    assert len(names) == len(set(names)) == 68


@pytest.mark.slow
def test_hostile_predictions_do_not_block_storing_valid_ones(tmp_path):
    num_samples, hostile = 64, list(PREDICTIONS.values())
    public = PublicSet("transfer", ["text"] * num_samples, num_samples)
    probs = np.random.default_rng(0).dirichlet(np.ones(4), num_samples).astype(np.float32)

    def reply(client: str, fields: dict[str, Any]) -> RecordDict:
        release = Release("probabilities", {"probs": probs}, public.id, "l", (0, num_samples))
        content = release_content(release, fields["request_id"])
        if client != "b":
            return content
        changed = hostile[fields["attempt"]](content)
        return content if changed is None else changed

    server = dispatcher(tmp_path, reply, retries=len(hostile) - 1)
    store = PredictionStore(tmp_path / "teacher_predictions", public, "l", 4)
    requests = [
        Request(client, "train.step", client, max_reply_bytes=100_000) for client in CLIENTS
    ]
    server.request_chunk(store, (0, num_samples), requests, "predictions")
    assert [client for client in CLIENTS if store.received_chunks(client)] == ["a", "c"]
    assert len(failures(server)) == len(hostile) and not (tmp_path / "errors.log").exists()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "table", "failing_stage"),
    [
        (classifiers, CLASSIFICATION, "predict"),
        (topic_models, TOPICS, "common_words"),
        (secure_aggregation, SECURE_AGGREGATION, "keys"),
    ],
)
def test_hostile_replies_are_logged_and_equivalent_to_dropout(
    scenario, table, failing_stage, tmp_path
):
    clients = HostileClients(table, failing_stage)
    attacked = run(scenario(tmp_path / "attacked"), client_app=clients)
    assert {name for *_, name in clients.sent} == {n for replies in table.values() for n in replies}
    logged = {(e["request"], e["attempt"]): e for e in events(attacked, event="unusable reply")}
    for request, attempt, name in clients.sent:
        failure = logged[request, attempt]
        expected = "BudgetError" if name == "fake budget refusal" else "ReleaseError"
        assert failure["error"] == expected, (name, failure)
        assert failure["reason"].isprintable() and len(failure["reason"]) < 1100, name
    silenced = scenario(tmp_path / "silenced")
    no_retries = silenced.run.model_copy(update={"max_retries": 0})
    dropout = HostileClients({}, failing_stage)  # Without malicious replies, client 1 only crashes.
    expected = run(silenced.model_copy(update={"run": no_retries}), client_app=dropout)
    assert same_result(attacked, expected)
