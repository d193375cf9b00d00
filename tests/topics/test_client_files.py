"""Topic simulations with one file of raw texts per client."""

import random
from pathlib import Path
from typing import Any

import pandas as pd
import pytest

from fedkd.app.prepare.topic_data import build_topic_federation, split_corpus
from fedkd.app.run.runner import run_scenario
from fedkd.app.run.task_type import make_plan
from fedkd.app.scenario.config import TopicScenario
from fedkd.app.scenario.inputs import input_hashes
from fedkd.errors import DataError
from fedkd.results.seed_result import read_result
from tests.errors import raises
from tests.topics.small_run import small_topics

THEMES = {"south": ("sun", "dune"), "north": ("ice", "elk")}


def write_texts(file: Path, site: str, count: int) -> str:
    """Write documents whose words all start with their label, which is one of the site's themes."""
    rng = random.Random(file.name)
    labels = [THEMES[site][index % 2] for index in range(count)]
    texts = [" ".join(label + end for end in rng.choices("abcdefghij", k=12)) for label in labels]
    file.parent.mkdir(exist_ok=True)
    pd.DataFrame({"text": texts, "label": labels}).to_csv(file, index=False)
    return str(file)


def scenario(folder: Path, sources: list[str], **clients: Any) -> TopicScenario:
    data = {"source": sources, "transfer": {"from": "train", "max_samples": 40}}
    return small_topics(folder, data=data, clients=clients)


@pytest.fixture
def sources(tmp_path: Path) -> list[str]:
    """A single file, and a directory that has its own test split."""
    write_texts(tmp_path / "north" / "train.csv", "north", 80)
    write_texts(tmp_path / "north" / "test.csv", "north", 7)
    return [write_texts(tmp_path / "south.csv", "south", 100), str(tmp_path / "north")]


def test_each_client_has_only_documents_of_its_own_file(tmp_path, sources):
    config = scenario(tmp_path, sources)
    federation = build_topic_federation(config, split_corpus(config, 0), 0)
    assert [(c.name, len(c.test)) for c in federation.clients] == [("south", 20), ("north", 7)]
    assert sum(len(client.train) for client in federation.clients) == 160 - 40
    for client in federation.clients:
        assert not set(client.train.inputs) & {*federation.transfer.inputs, *client.test.inputs}
        for split in (client.train, client.test):
            for text, label in zip(split.inputs, split.label, strict=True):
                assert text.startswith(THEMES[client.name])
                assert text.startswith(federation.class_names[label])


def test_another_partition_pools_the_files(tmp_path, sources):
    plan = make_plan(scenario(tmp_path, sources, count=3))
    assert [client.name for client in plan.clients] == ["client-0", "client-1", "client-2"]


def test_every_file_is_hashed(tmp_path, sources):
    assert len(input_hashes(scenario(tmp_path, sources))) == 3


def test_preprocessed_corpus_cannot_be_listed(tmp_path, sources):
    with raises(DataError, key="data.source", value="generated:topics"):
        make_plan(scenario(tmp_path, [*sources, "generated:topics"]))


@pytest.mark.slow
def test_student_learns_the_words_of_all_files(tmp_path, sources):
    outcome = run_scenario(scenario(tmp_path, sources))
    result = read_result(outcome.seeds[0])
    assert list(result.clients) == ["south", "north"]
    assert result.vocab_size == 40
