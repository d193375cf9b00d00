"""A small deployment of topic models for the tests of this room."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedkd.deploy.init import init_deployment
from fedkd.deploy.layout import load_deployed_scenario
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from tests.system.small import write_scenario
from tests.topics.small_run import small_topics

NAMES = ("client-0", "client-1", "client-2")
UNLIKE = {
    "num_topics": 5,
    "hidden_sizes": [12],
    "epochs": 2,
    "override": [{"clients": ["client-1"], "num_topics": 4, "inputs": "bow"}],
}


def scenario_for(out: Path, **changes: Any) -> Scenario:
    topics = {"teacher": UNLIKE} | changes.pop("topics", {})
    return small_topics(out, topics=topics, **changes)


def deployment_of(base: Path, scenario: Scenario, private: RunDirectory | None) -> Path:
    """A deployment whose clients own the documents that a simulation has dealt to them."""
    folder = base / "made"
    init_deployment(folder, NAMES, "localhost", 8443, write_scenario(base / "small.toml", scenario))
    for index, name in enumerate(NAMES):
        if private is not None:
            set_data(folder / "clients" / name, str(private.client(index) / "private.jsonl"))
    return folder


def set_data(client: Path, path: str, more: str = "") -> None:
    lines = (client / "client.toml").read_text().splitlines()
    new = [f'path = "{path}"\n{more}' if one.startswith("path =") else one for one in lines]
    (client / "client.toml").write_text("\n".join(new))


def home(folder: Path) -> Path:
    return folder / "state" / load_deployed_scenario(folder).config_hash / "0"
