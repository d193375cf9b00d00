"""Shared fixtures for the topic model tests."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from flwr.app import Message

from fedkd.app.run.runner import RunResults, run_scenario
from tests.federation.step_requests import request_stage
from tests.tiny_bert import write_tiny_bert
from tests.topics.small_run import small_topics
from tests.topics.synthetic import make_sentences


@pytest.fixture(scope="session")
def tiny_bert(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the directory of a randomly initialized BERT with hidden size 32."""
    return write_tiny_bert(tmp_path_factory.mktemp("tiny-bert"), make_sentences(60))


@dataclass(frozen=True)
class RecordedRun:
    """A completed run and its messages as (direction, step or message type, content) tuples."""

    run: RunResults
    messages: list[tuple[str, str, bytes]]


@pytest.fixture(scope="session")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> RecordedRun:
    """Run a scenario with every kind of student once. Tests must not modify its files."""
    messages = []
    stages = []

    def record(direction: str, message: Message, data: bytes) -> None:
        if direction == "down":
            stages.append(request_stage(message)[0])
        messages.append((direction, stages[-1], data))

    latent = {"name": "topics", "latent_weight": 0.1}
    methods = [
        {"name": "topics"},
        {"name": "topics", "alpha": 0.0},
        latent | {"align": "soft"},
        latent | {"align": "unbalanced"},
        {"name": "topics", "control": "uniform"},
        {"name": "topics", "control": "shuffled"},
    ]
    topics = {"baselines": ["lda", "centralized"]}
    scenario = small_topics(tmp_path_factory.mktemp("runs"), method=methods, topics=topics)
    with pytest.MonkeyPatch.context() as patch:
        # Each pass of the soft alignment takes over a second on these barely trained topics.
        patch.setattr("fedkd.topics.alignment.ITERATIONS", 1)
        return RecordedRun(run_scenario(scenario, on_message=record), messages)
