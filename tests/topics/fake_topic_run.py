"""Synthetic topic modeling results for report tests."""

from pathlib import Path

from fedkd._utils.files import write_json
from tests.app.report.html_page import HOSTILE

TOPICS = [["cat", "dog", "owl", "elk"], ["rain", "snow", "sun", "fog"]]


def write_topic_run(
    folder: Path, clients: int = 2, seeds: int = 3, student: str = "distilled"
) -> Path:
    """Write results with a mean NPMI of 0.06 (student), 0.01 (no teachers) and -0.05 (one site)."""
    words = {"topics": TOPICS, "npmi_by_topic": [-0.1, 0.3]}
    for seed in range(seeds):
        factor = 1 + 0.1 * (seed - 1)
        result = {
            "scenario": "weather",
            "seed": seed,
            "methods": {
                student: {"npmi": 0.06 * factor, "diversity": 0.875} | words,
                "alone": {"npmi": 0.01 * factor, "diversity": 0.875} | words,
            },
            "baselines": {"best site alone": {"npmi": -0.05 * factor}},
            "bytes": {f"client-{index}": {"up": 1000, "down": 10} for index in range(clients)},
            "num_transfer": 120,
            "vocab_size": 9,
            "warnings": [HOSTILE],
        }
        write_json(folder / str(seed) / "result.json", result)
        (folder / str(seed) / "DONE").touch()
    return folder
