"""Measure accuracy and calibration under differential privacy, with default settings.

Run ``python -m benchmarks.quality.privacy [PATTERN ...]``. Patterns such as
``'sst2/distributed/*'`` select runs by ``dataset/setting/epsilon/partition/seed``. Finished runs
are skipped.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from itertools import product
from pathlib import Path
from typing import Any

import fedkd
from benchmarks.evidence import grid, measure_or_exit

RESULTS = Path(__file__).parents[1] / "results" / "privacy.json"
DATASETS = ("banking77", "clinc150", "ag_news", "sst2")
MODEL = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}
PARTITIONS = {"iid": {"by": "iid"}, "dirichlet": {"by": "dirichlet", "alpha": 0.1}}
# Mechanism, privacy unit, secure aggregation, number of clients and epsilons.
SETTINGS = {
    "local": ("gaussian", "record", False, 10, (1, 3, 8)),
    "distributed": ("gaussian", "record", True, 10, (1, 3, 8)),
    "dp-sgd": ("dp-sgd", "record", False, 10, (1, 3, 8)),
    "client": ("gaussian", "client", True, 1000, (3,)),
}


def scenarios() -> Iterator[tuple[str, dict[str, Any]]]:
    for seed, dataset, setting, partition in product(range(3), DATASETS, SETTINGS, PARTITIONS):
        mechanism, unit, secure, count, epsilons = SETTINGS[setting]
        sums_records = mechanism == "gaussian" and unit == "record"
        if not sums_records and seed:
            continue
        if sums_records and partition != "iid":
            continue  # A sum over records does not depend on the partition.
        for epsilon in epsilons:
            privacy = {"mechanism": {"name": mechanism}, "unit": unit, "secure_aggregation": secure}
            scenario = {
                "name": "privacy",
                "seeds": [seed],
                "data": {
                    "source": dataset,
                    "max_samples": 10_000,
                    "transfer": {"from": "train", "max_samples": 1500},
                },
                "clients": {"count": count, "partition": PARTITIONS[partition]},
                "teacher": MODEL,
                "student": MODEL,
                "method": [{"name": "cross-entropy"}],
                "privacy": privacy | {"epsilon": epsilon},
                "run": {"baselines": False},
            }
            yield f"{dataset}/{setting}/{epsilon}/{partition}/{seed}", scenario


def measure(run: str) -> dict[str, float]:
    """Return the test accuracy and ECE of one of :func:`scenarios`."""
    results = fedkd.run(dict(scenarios())[run])
    scores = results.metrics.loc["cross-entropy", ["accuracy", "ece"]]
    shutil.rmtree(results.folder)
    return scores.astype(float).round(4).to_dict()


def main(patterns: list[str]) -> None:
    runs = [run for run, _ in scenarios() if any(fnmatch(run, pattern) for pattern in patterns)]
    measure_or_exit(RESULTS, grid(run=runs), measure)


if __name__ == "__main__":
    main(sys.argv[1:] or ["*"])
