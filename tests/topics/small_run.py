"""A small topic modeling scenario for end-to-end tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario


def small_topics(out: Path, **changes: Any) -> Scenario:
    """Return a three-client scenario. ``changes`` replace tables; ``topics`` is merged by key."""
    topics = {
        "encoder": "lsa:16",
        "teacher": {"num_topics": 5, "hidden_sizes": [12], "epochs": 2},
        "student": {"num_topics": 6, "hidden_sizes": [12], "epochs": 2},
        "upload": {"top_k": 16, "num_posterior_samples": 2},
    }
    values: dict[str, Any] = {
        "name": "small-topics",
        "seeds": [0],
        "data": {"source": "generated:topics", "transfer": {"max_samples": 200}},
        "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 0.5}},
        "topics": topics | changes.pop("topics", {}),
        "method": [{"name": "topics"}],
        "run": {"output_dir": str(out), "chunk_size": 150, "backoff": 0.0},
    }
    return parse_scenario(values | changes)
