"""Helpers that create a small topic modeling deployment."""

from pathlib import Path
from typing import Any

from fedkd._utils.json_lines import write_rows
from fedkd.app.scenario.config import TopicScenario
from fedkd.data.samples import Samples
from fedkd.federation.run_directory import RunDirectory
from tests.app.deploy.federation import init_deployment
from tests.end_to_end.small import write_scenario
from tests.topics.small_run import small_topics

NAMES = ("client-0", "client-1", "client-2")
HETEROGENEOUS_TEACHERS = {
    "num_topics": 5,
    "hidden_sizes": [12],
    "epochs": 2,
    "override": [{"clients": ["client-1"], "num_topics": 4}],
}


def topic_scenario(out: Path, **changes: Any) -> TopicScenario:
    topics = {"teacher": HETEROGENEOUS_TEACHERS} | changes.pop("topics", {})
    return small_topics(out, topics=topics, **changes)


def make_topic_deployment(
    base: Path, scenario: TopicScenario, private: RunDirectory | None
) -> Path:
    """Create a deployment whose clients use the documents of the simulated run ``private``."""
    folder = base / "deployment"
    init_deployment(folder, NAMES, "localhost", 8443, write_scenario(base / "small.toml", scenario))
    for index, name in enumerate(NAMES if private else ()):
        client = folder / "clients" / name
        write_rows(client / "documents.jsonl", {"text": private_texts(private.client(index))})
        set_data(client, "documents.jsonl")
    return folder


def private_texts(folder: Path) -> list[str]:
    """Return the texts in a client's directory of a run, without any preprocessed words."""
    inputs = Samples.read(folder / "private.jsonl").inputs
    return [item if isinstance(item, str) else item[0] for item in inputs]


def set_data(client: Path, path: str, extra: str = "") -> None:
    lines = (client / "client.toml").read_text().splitlines()
    new = [f'path = "{path}"\n{extra}' if line.startswith("path =") else line for line in lines]
    (client / "client.toml").write_text("\n".join(new))


def seed_dir(folder: Path) -> Path:
    """Return a client's directory for seed 0 of the job that it received last."""
    return max(folder.glob("state/*/job.json"), key=lambda f: f.stat().st_mtime_ns).parent / "0"
