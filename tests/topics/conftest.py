"""Shared fixtures for the topic model tests."""

from dataclasses import dataclass

import pytest

from fedkd.app.run.runner import RunResults, run_scenario
from tests.end_to_end.small import Recorder
from tests.tiny_bert import write_tiny_bert
from tests.topics.small_run import ALGORITHMS, DISTILLED, of_sites, themed_sites


@pytest.fixture(scope="session")
def tiny_bert(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the directory of a randomly initialized BERT with hidden size 32."""
    texts = [text for site in themed_sites().values() for text in site["text"]]
    return write_tiny_bert(tmp_path_factory.mktemp("tiny-bert"), texts)


@dataclass(frozen=True)
class RecordedRun:
    """A completed run, and its messages as (direction, step or message type, node, payload)."""

    run: RunResults
    messages: list[tuple[str, str, int, bytes]]


@pytest.fixture(scope="session")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> RecordedRun:
    """Run both algorithms with every kind of student once. Tests must not modify the files."""
    methods = [{}, {"loss": "paper"}, {"control": "uniform"}, {"control": "undistilled"}]
    tables = {
        "algorithm": [{"name": name} for name in ALGORITHMS],
        "method": [{"name": "topics", **method} for method in methods],
    }
    recorder = Recorder()
    scenario = of_sites(tmp_path_factory.mktemp("recorded"), DISTILLED, tables)
    return RecordedRun(run_scenario(scenario, on_message=recorder), recorder.messages)
