"""Small scenarios of both topic algorithms, for end-to-end tests."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import pandas as pd

from fedkd.app.binding.python_inputs import merge_settings
from fedkd.app.scenario.config import TopicScenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.topics.topic_model import TopicModel, load_topic_model
from tests.end_to_end.small import run
from tests.topics.synthetic import themed_texts

NETWORK = {"hidden_sizes": [12], "epochs": 2}
DISTILLED = {"topics.public_fraction": 0.2, "topics.teacher": NETWORK} | {
    f"topics.student.{key}": value for key, value in NETWORK.items()
}
ALGORITHMS = {"topic-clusters": {}, "topic-distillation": DISTILLED}


def small_topics(out: Path, **changes: Any) -> TopicScenario:
    """Return a distillation scenario. ``changes`` replace tables, but merge ``topics``."""
    topics = {"teacher": NETWORK | {"num_topics": 5}, "student": NETWORK | {"num_topics": 6}}
    data = {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 200}}
    changes["topics"] = topics | changes.get("topics", {})
    return clustered_topics(out, **{"data": data} | changes)


def clustered_topics(out: Path, **changes: Any) -> TopicScenario:
    """Return a scenario without public documents, which ``changes`` modify like the one above."""
    topics = {"student": {"num_topics": 6}, "vocabulary": {"max_size": 220}}
    values: dict[str, Any] = {
        "name": "small-topics",
        "seeds": [0],
        "data": {"source": "generated:topics"},
        "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}},
        "topics": topics | changes.pop("topics", {}),
        "run": {"output_dir": str(out), "chunk_size": 150},
    }
    return parse_scenario(values | changes)


def themed_sites() -> dict[str, pd.DataFrame]:
    """Return three sites, of which each has two of the four themes."""
    return {
        "north": themed_texts({"ice": 50, "elk": 30}),
        "south": themed_texts({"sun": 30, "dune": 30}),
        "west": themed_texts({"elk": 20, "dune": 20}, seed=1),
    }


def of_sites(
    folder: Path, *changes: Mapping[str, Any], sites: Mapping[str, pd.DataFrame] | None = None
) -> TopicScenario:
    """Return a scenario with four topics and a file per site. ``changes`` have dotted keys.

    The files also have the texts in uppercase, as the column "lemmas".
    """
    folder.mkdir(exist_ok=True)
    sites = sites or themed_sites()
    for name, frame in sites.items():
        frame.assign(lemmas=frame["text"].str.upper().str.strip(".")).to_csv(
            folder / f"{name}.csv", index=False
        )
    values = {
        "name": "sites",
        "data": {"source": [str(folder / f"{name}.csv") for name in sites]},
        "clients": {"count": len(sites), "partition": {"by": "source"}},
        "topics": {"student": {"num_topics": 4}, "vocabulary": {"max_size": 100}},
        "run": {"output_dir": str(folder / "runs")},
    }
    for change in changes:
        values = merge_settings(values, change)
    return parse_scenario(values)


def trained(scenario: TopicScenario) -> TopicModel:
    """Run the first seed without its controls, and return the first student."""
    return load_topic_model(run(scenario).root / "student")


def themes_of(model: TopicModel, themes: Sequence[str] = ("ice", "elk", "sun", "dune")) -> set[str]:
    """Return the themes that have a topic whose five top words are all their own."""
    topics = [[word for word, _ in topic] for topic in model.top_words(5)]
    return {t for t in themes for topic in topics if all(word.startswith(t) for word in topic)}
