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
from benchmarks.quality.suite.comparison import UNCORRECTED
from fedkd.app.report.results import read_result
from fedkd.data.catalog.recipes import load_catalog

RESULTS = Path(__file__).parents[1] / "results" / "images.json"
SCENARIO = Path(__file__).parents[2] / "scenarios" / "examples" / "fashion-mnist.toml"
SEEDS = (0, 1, 2)
PARTITIONS = ("dirichlet", "shards")
BASELINES = ("fedavg", "centralized")
MIXED_TEACHERS = [
    {"clients": [0, 1, 2], "channels": [], "hidden_size": 128},
    {"clients": [3, 4, 5], "channels": [8]},
    {"clients": [6, 7], "channels": [16, 32, 32]},
]


def scenario_of(setting: str) -> dict[str, Any]:
    """Return the tables of "dirichlet", "shards", "mixed" or "binary"."""
    base = tomllib.loads(SCENARIO.read_text("utf-8"))
    # The LELP paper binarizes CIFAR by the parity of the class index, and has one teacher.
    names = load_catalog()["fashion_mnist"].labels or ()
    transfer = {"from": "train", "max_samples": 1000}
    changes = {
        "dirichlet": {},
        "shards": {"clients": {"count": 10, "partition": {"by": "shards"}}},
        "mixed": {"teacher": {"model": "cnn", "override": MIXED_TEACHERS}},
        "binary": {
            "data": base["data"] | {"max_samples": 10_000, "transfer": transfer},
            "labels": {"rename": {name: ("even", "odd")[i % 2] for i, name in enumerate(names)}},
            "clients": {"count": 1},
            "aggregation": UNCORRECTED,
        },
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
        *grid(setting=PARTITIONS, method=["knot"], seed=SEEDS),
        *grid(setting=PARTITIONS, method=BASELINES, seed=SEEDS[:1]),
        *grid(setting=["mixed"], method=["knot"], seed=SEEDS[:1]),
        *grid(setting=["binary"], method=["kd", "lelp"], seed=SEEDS),
    ]
    measure_or_exit(RESULTS, keys, measure)


if __name__ == "__main__":
    main()
