"""The results in docs/images.md: the scenario `fashion-mnist` and variants of it.

``python -m benchmarks.quality.images`` measures the missing ones.
"""

from __future__ import annotations

import shutil
import tomllib
from pathlib import Path
from typing import Any

import fedkd
from benchmarks.evidence import Record, grid, measure_or_exit
from fedkd.app.report.results import read_result

RESULTS = Path(__file__).parents[1] / "results" / "images.json"
SCENARIO = Path(__file__).parents[2] / "scenarios" / "examples" / "fashion-mnist.toml"
SEED = 0
BASELINES = ("fedavg", "centralized")
MIXED_TEACHERS = [
    {"clients": [0, 1, 2], "channels": [], "hidden_size": 128},
    {"clients": [3, 4, 5], "channels": [8]},
    {"clients": [6, 7], "channels": [16, 32, 32]},
]


def scenario_of(setting: str) -> dict[str, Any]:
    """Return the tables of "dirichlet" or "mixed"."""
    base = tomllib.loads(SCENARIO.read_text("utf-8"))
    changes = {
        "dirichlet": {},
        "mixed": {"teacher": {"model": "cnn", "override": MIXED_TEACHERS}},
    }
    return base | changes[setting]


def measure(setting: str, method: str, seed: int) -> Record:
    """Return the test metrics of a student or baseline, and the clients' traffic in bytes."""
    if method in BASELINES:
        tables = {"baseline": [{"name": method}]}
    else:
        tables = {"method": [{"name": method, "display_name": method}], "run": {"baselines": False}}
    results = fedkd.run(scenario_of(setting) | tables | {"seeds": [seed]})
    record = results.metrics.loc[method, ["accuracy", "macro_f1", "nll"]].round(4).to_dict()
    result = read_result(results.seeds[0])
    if method in result.methods:
        record["up"], record["down"] = result.training_bytes
    elif rounds := result.baselines[method].get("rounds"):
        record |= {direction: rounds[-1][direction] for direction in ("up", "down")}
    shutil.rmtree(results.folder)
    return record


def main() -> None:
    """Measure the missing results."""
    keys = [
        *grid(setting=["dirichlet"], method=["knot", *BASELINES], seed=[SEED]),
        *grid(setting=["mixed"], method=["knot"], seed=[SEED]),
    ]
    measure_or_exit(RESULTS, keys, measure)


if __name__ == "__main__":
    main()
