"""Accuracy of ``fedkd init`` with public rows on scikit-learn's tables, for docs/tables.md.

Run ``python -m benchmarks.quality.tables DIRECTORY``. Finished runs in that directory are reused.
"""

from __future__ import annotations

import json
import sys
from contextlib import chdir
from pathlib import Path

from sklearn import datasets

import fedkd
from fedkd.app.cli.init import init

RESULTS = Path(__file__).resolve().parents[1] / "results" / "tables.json"
SEEDS = range(5)


def measure(name: str, teacher: str) -> dict[str, list[float]]:
    """Return the accuracy of each student, by seed."""
    data, scenario = Path(f"{name}.csv"), Path(f"{name}.toml")
    if not scenario.exists():
        frame = getattr(datasets, f"load_{name}")(as_frame=True).frame
        frame.to_csv(data, index=False)
        label = "target" if sys.stdin.isatty() else None  # an option disables prompts
        init(data, label=label, public_samples=len(frame) // 3)
    run = fedkd.run(scenario, overrides={"seeds": SEEDS, "teacher.model": teacher})
    scores = [json.loads(seed.result.read_text())["methods"] for seed in run.seeds]
    return {key: [round(s[key]["accuracy"], 4) for s in scores] for key in scores[0]}


if __name__ == "__main__":
    Path(sys.argv[1]).mkdir(parents=True, exist_ok=True)
    with chdir(sys.argv[1]):
        accuracy = {
            name: {teacher: measure(name, teacher) for teacher in ("mlp", "sklearn")}
            for name in ("breast_cancer", "wine", "digits")
        }
    RESULTS.write_text(json.dumps(accuracy, indent=1) + "\n")
