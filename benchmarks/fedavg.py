"""Tuned 50-round FedAvg on frozen MiniLM: ``python -m benchmarks.fedavg [DATASET ...]``.

The learning rate is tuned on the first seed of each dataset and partition, and reused for the rest,
except on Dirichlet partitions of few classes, which vary most between seeds.
"""

from __future__ import annotations

import sys
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.non_iid import DATASETS, scenario
from fedkd._utils.files import read_json, read_json_or_none, write_json
from fedkd.classification.baselines import pool_private_data, train_baseline
from fedkd.experiment.prepare import prepare_run
from fedkd.experiment.runner import run_scenario
from fedkd.report.results import read_result
from fedkd.scenario.baselines import BaselineConfig
from fedkd.scenario.config import Scenario

RESULTS = Path(__file__).parent / "results" / "fedavg.json"
TUNED_PER_SEED = ("ag_news/dirichlet", "sst2/dirichlet", "sst5/dirichlet")


def measure(config: Scenario, seed: int, learning_rate: float | None) -> dict[str, Any]:
    """Train only the FedAvg baseline of a scenario."""
    folder = prepare_run(config, seed)
    data = pool_private_data(folder, config.clients.count)
    baseline = BaselineConfig(name="fedavg", learning_rate=learning_rate)
    train_baseline(config.student, seed, folder, "fedavg", data, baseline)
    history = read_json(folder.baselines / "fedavg.json")
    rounds = history.pop("rounds")
    curve = {str(n): round(rounds[n - 1]["accuracy"], 4) for n in (1, 2, 5, 10, 20)}
    return {**history, **rounds[-1], "accuracy_by_round": curve}


def main() -> None:
    """Measure the missing runs."""
    results = read_json_or_none(RESULTS) or {}
    for dataset, partition in product(sys.argv[1:] or DATASETS, ("dirichlet", "shards")):
        runs = results.setdefault(case := f"{dataset}/{partition}", [])
        with TemporaryDirectory() as output_dir:
            values = scenario(dataset, "minilm", partition) | {"run": {"output_dir": output_dir}}
            if f"{dataset}/knot_bytes" not in results:  # (up, down)
                run = {"run": {"output_dir": output_dir, "baselines": False}}
                (folder,) = run_scenario(Scenario(**values | run)).seeds
                results[f"{dataset}/knot_bytes"] = read_result(folder).training_bytes
                write_json(RESULTS, results)
            for seed in range(len(runs), 3):
                rate = runs[0]["learning_rate"] if runs and case not in TUNED_PER_SEED else None
                runs.append(measure(Scenario(**values), seed, rate))
                write_json(RESULTS, results)
                print(dataset, partition, seed, runs[-1], flush=True)


if __name__ == "__main__":
    main()
