"""One deployment for all tests of this room that only read it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from flwr.app import Context, Message, RecordDict
from flwr.clientapp import ClientApp

from clients.app import app
from fedkd.deploy.init import init_deployment
from fedkd.experiment.prepare import prepare_run
from fedkd.run_directory import RunDirectory
from tests.deploy.topic_deployment import deployment_of, scenario_for
from tests.system.small import small, write_scenario

CLIENTS = ("food", "music+sport", "travel", "work")


def at_operators(folder: Path, names: Sequence[str]) -> ClientApp:
    """The clients' app as their own nodes run it, each with its operator's folder."""

    class OwnFolders(ClientApp):
        def __call__(self, message: Message, context: Context) -> Message:
            name = names[int(str(context.node_config["partition-id"]))]
            own = {"data-dir": str(folder / "clients" / name / "state")}
            return app(message, Context(1, context.node_id, own, RecordDict(), context.run_config))

    return OwnFolders()


@pytest.fixture
def scenario_file(tmp_path: Path) -> Path:
    return write_scenario(tmp_path / "small.toml", small(tmp_path / "runs"))


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A deployment that nobody has started."""
    folder = tmp_path_factory.mktemp("deployment")
    scenario = write_scenario(folder / "small.toml", small(folder / "runs"))
    init_deployment(folder / "made", CLIENTS, "fedkd.example.org", 8443, scenario)
    return folder / "made"


@pytest.fixture(scope="module")
def dealt(tmp_path_factory: pytest.TempPathFactory) -> RunDirectory:
    return prepare_run(scenario_for(tmp_path_factory.mktemp("simulated")), 0)


@pytest.fixture
def with_topics(tmp_path: Path, dealt: RunDirectory) -> Path:
    return deployment_of(tmp_path, scenario_for(tmp_path / "runs"), dealt)
