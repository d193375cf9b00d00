"""A small topic modeling scenario for end-to-end tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedkd.app.scenario.config import TopicScenario
from fedkd.app.scenario.load import parse_scenario


def small_topics(out: Path, **changes: Any) -> TopicScenario:
    """Return a scenario with document queries. ``changes`` replace tables, but merge ``topics``."""
    topics = {
        "queries": "documents",
        "encoder": "lsa:16",
        "teacher": {"num_topics": 5, "hidden_sizes": [12], "epochs": 2},
        "student": {"num_topics": 6, "hidden_sizes": [12], "epochs": 2},
        "upload": {"top_k": 16},
    }
    values: dict[str, Any] = {
        "name": "small-topics",
        "seeds": [0],
        "data": {"source": "generated:topics", "transfer": {"from": "train", "max_samples": 200}},
        "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}},
        "topics": topics | changes.pop("topics", {}),
        "method": [{"name": "topics"}],
        "run": {"output_dir": str(out), "chunk_size": 150},
    }
    return parse_scenario(values | changes)


def small_word_queries(out: Path, **changes: Any) -> TopicScenario:
    """Return a scenario with word queries and LDA, which ``changes`` modify like the one above."""
    topics = {"teacher": {"epochs": 40}, "student": {"num_topics": 10, "epochs": 30}}
    values: dict[str, Any] = {
        "name": "word-queries",
        "data": {
            "source": "generated:topics",
            "transfer": {"from": "synthetic", "max_samples": 300},
        },
        "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.3}},
        "topics": topics | {"baselines": []} | changes.pop("topics", {}),
        "method": [{"name": "topics"}],
        "run": {"output_dir": str(out)},
    }
    return parse_scenario(values | changes)
