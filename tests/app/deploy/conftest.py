"""Shared fixtures for the deployment tests."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from fedkd.app.run.run_files import prepare_run
from fedkd.errors import Notice
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.federation import init_deployment
from tests.app.deploy.topic_deployment import make_topic_deployment, topic_scenario
from tests.end_to_end.small import small, write_scenario

CLIENTS = ("food", "music+sport", "travel", "work")


def notice_counts(notes: Sequence[str], code: str) -> list[int]:
    """Return the ``count`` detail of each notice with this code."""
    return [n.details["count"] for n in notes if isinstance(n, Notice) and n.code == code]


@pytest.fixture
def scenario_file(tmp_path: Path) -> Path:
    return write_scenario(tmp_path / "small.toml", small(tmp_path / "runs", public=True))


@pytest.fixture(scope="module")
def deployment_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An initialized deployment with no running processes. Tests must not modify it."""
    folder = tmp_path_factory.mktemp("deployment")
    scenario = write_scenario(folder / "small.toml", small(folder / "runs"))
    init_deployment(folder / "deployment", CLIENTS, "fedkd.example.org", 8443, scenario)
    return folder / "deployment"


@pytest.fixture(scope="module")
def simulated_topics(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return prepare_run(topic_scenario(tmp_path_factory.mktemp("simulated")), 0)


@pytest.fixture
def topic_deployment(tmp_path: Path, simulated_topics: RunDirectory) -> Path:
    return make_topic_deployment(tmp_path, topic_scenario(tmp_path / "runs"), simulated_topics)
