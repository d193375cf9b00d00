"""Measure membership inference and poisoning with open-set weights.

python -m benchmarks.open_set_risks
"""

from __future__ import annotations

from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import fedkd
from benchmarks.evidence import read_results, write_results
from fedkd.app.audit.run import audit_seed

RESULTS = Path(__file__).parent / "results" / "open_set_risks.json"
MODELS = {
    "bow": {"model": "bow"},
    "minilm": {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"},
}
PARTITIONS: dict[str, dict[str, Any]] = {
    "dirichlet": {"by": "dirichlet", "alpha": 0.1},
    "shards": {"by": "shards"},
}
KNOT = {"name": "knot", "display_name": "knot"}
ROBUST = [KNOT, KNOT | {"display_name": "median", "aggregation": {"robust": "median"}}]
EXPERIMENTS: dict[str, dict[str, Any]] = {
    "audit": {"data.transfer.num_augmented": 0},
    "attack": {"method": ROBUST, "adversary": [{"kind": "flip", "clients": [0]}]},
    "absent": {
        "method": ROBUST,
        "clients.quorum": 9,
        "privacy.override": [{"clients": [0], "min_train_samples": 10**9}],
    },
}
KEYS = ["experiment", "model", "dataset", "partition", "seed"]


def scenario(dataset: str, model: str, partition: str) -> dict[str, Any]:
    """Return a scenario with 10 clients, 1,500 transfer samples and default settings."""
    return {
        "name": "non-iid",
        "data": {"source": dataset, "transfer": {"max_samples": 1500}},
        "clients": {"count": 10, "partition": PARTITIONS[partition]},
        "teacher": MODELS[model],
        "student": MODELS[model],
        "method": [KNOT],
    }


def measure(experiment: str, model: str, dataset: str, partition: str, seed: int) -> dict[str, Any]:
    """Run one seed and return the students' accuracies or the attacks' AUCs."""
    with TemporaryDirectory() as folder:
        run = {"seeds": [seed], "run.output_dir": folder, "run.baselines": False}
        result = fedkd.run(scenario(dataset, model, partition), EXPERIMENTS[experiment] | run)
        metrics = result.metrics
        scores = {k: v for k, v in metrics["accuracy"].items() if not k.startswith("teacher")}
        if experiment == "audit":
            scores = {name: a.auc for name, a in audit_seed(result.seeds[0]).pooled.items()}
    return {name: round(value, 4) for name, value in scores.items()}


def main() -> None:
    """Measure the missing runs."""
    results = read_results(RESULTS)
    attacks = product(("attack", "absent"), ["minilm"], ("banking77", "ag_news"), PARTITIONS, [0])
    done = {tuple(result[key] for key in KEYS) for result in results}
    for case in (("audit", "bow", "ag_news", "dirichlet", 0), *attacks):
        if case not in done:
            results.append(dict(zip(KEYS, case, strict=True)) | measure(*case))
            write_results(RESULTS, results)


if __name__ == "__main__":
    main()
