"""Synthetic topic modeling results for report tests."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fedkd._utils.files import write_json
from tests.app.report.html_page import HOSTILE

WORDS = {
    "distilled": [["cat", "dog", "owl"], ["rain", "snow", "sun"]],
    "client": [["rain", "fog", "mud"], ["cat", "pig", "hen"], ["a", "b", "c"]],
}
SIMILARITY = [[0.1, 0.7, 0.0], [0.8, 0.0, 0.2]]


def write_topic_run(
    folder: Path, clients: int = 2, seeds: int = 3, student: str = "distilled"
) -> Path:
    """Write results with a mean NPMI of 0.06 (student), 0.01 (no teachers) and -0.05 (teachers)."""
    names = [f"client-{index}" for index in range(clients)]
    for seed in range(seeds):

        def model(npmi: float, seed: int = seed, **extra: Any) -> dict[str, Any]:
            return {"npmi": npmi * (1 + 0.1 * (seed - 1)), "perplexity": 1234.5, **extra}

        result = {
            "scenario": "weather",
            "seed": seed,
            "methods": {
                student: model(0.06, parameters={"built": 57500}),
                "alone": model(0.01),
            },
            "baselines": {f"teacher/{name}": model(-0.05) for name in names},
            "bytes": {name: {"up": 1000, "down": 10} for name in names},
            "num_transfer": 120,
            "vocab_size": 9,
            "warnings": [HOSTILE],
        }
        topics = {
            "topics": {student: WORDS["distilled"]}
            | {f"teacher/{name}": WORDS["client"] for name in names},
            "npmi": {student: [-0.1, 0.3]}
            | {f"teacher/{name}": [0.2, 0.1, None] for name in names},
            "matches": {student: {name: {"similarity": SIMILARITY} for name in names}},
        }
        write_json(folder / str(seed) / "result.json", result)
        write_json(folder / str(seed) / "topics.json", topics)
        (folder / str(seed) / "DONE").touch()
    return folder
