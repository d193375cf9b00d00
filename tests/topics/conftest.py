"""What several tests of topic models share: one honest run, and a tiny sentence encoder."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from flwr.app import Message

from fedkd.experiment.runner import RunResults, run_scenario
from tests.tiny_bert import write_tiny_bert
from tests.topics.small_run import small_topics
from tests.topics.small_topics import sentences


@pytest.fixture(scope="session")
def tiny_bert(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The folder of a BERT of width 32 with random weights and its own tokenizer."""
    return write_tiny_bert(tmp_path_factory.mktemp("tiny-bert"), sentences(60))


@dataclass(frozen=True)
class FinishedRun:
    """A run, and every message that crossed: direction, message type and content."""

    run: RunResults
    messages: list[tuple[str, str, bytes]]


@pytest.fixture(scope="session")
def finished(tmp_path_factory: pytest.TempPathFactory) -> FinishedRun:
    """One honest run with a student of each kind; tests read it and leave it as it is."""
    messages = []

    def tap(direction: str, message: Message, data: bytes) -> None:
        messages.append((direction, message.metadata.message_type, data))

    latent = {"name": "topics", "latent_weight": 0.1}
    methods = [
        {"name": "topics"},
        {"name": "topics", "alpha": 0.0},
        latent | {"align": "soft"},
        latent | {"align": "unbalanced", "proportions_weight": 0.1},
        latent
        | {"display_name": "options", "latent_loss": "squared-error", "distill_epochs": 1}
        | {"proportions_weight": 0.1},
        {"name": "topics", "control": "uniform"},
        {"name": "topics", "control": "shuffled"},
    ]
    topics = {"baselines": ["prodlda", "neural-lda", "etm", "centralized"]}
    scenario = small_topics(tmp_path_factory.mktemp("runs"), method=methods, topics=topics)
    return FinishedRun(run_scenario(scenario, on_message=tap), messages)
