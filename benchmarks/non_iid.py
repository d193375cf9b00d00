"""Measure one round of KNOT with default settings on IID and non-IID clients.

    python -m benchmarks.non_iid measure benchmarks/results/non_iid.json --seeds 3
    python -m benchmarks.non_iid tables benchmarks/results/non_iid.json

``--experiment before`` is the same run, for use on a checkout without instance weights.
"""

from __future__ import annotations

from itertools import product
from tempfile import TemporaryDirectory
from typing import Any

import pandas as pd

import fedkd
from benchmarks.evidence import command_line, read_results, write_results
from fedkd.audit.run import audit_seed

DATASETS = ("banking77", "ag_news", "sst2", "snips", "clinc150", "sst5")
MODELS = {
    "bow": {"model": "bow"},
    "minilm": {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"},
}
PARTITIONS: dict[str, dict[str, Any]] = {
    "dirichlet": {"by": "dirichlet", "alpha": 0.1},
    "shards": {"by": "shards"},
    "iid": {"by": "iid"},
}
KNOT = {"name": "knot", "display_name": "knot"}
UNWEIGHTED = {"aggregation": {"instance_weights": "none"}}
ROBUST = [KNOT, KNOT | {"display_name": "median", "aggregation": {"robust": "median"}}]
EXPERIMENTS: dict[str, dict[str, Any]] = {
    "default": {},
    "before": {},
    "audit": {"data.transfer.num_augmented": 0},
    "augmented": {"data.transfer.num_augmented": 3000},
    "ablation": {
        "method": [
            KNOT | {"display_name": "weights", "ce_weight": 0},
            KNOT | {"display_name": "loss"} | UNWEIGHTED,
            KNOT | {"display_name": "neither", "ce_weight": 0} | UNWEIGHTED,
        ]
    },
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
    limit = {"max_samples": 10_000} if dataset == "sst2" else {}
    return {
        "name": "non-iid",
        "data": {"source": dataset, "transfer": {"max_samples": 1500}, **limit},
        "clients": {"count": 10, "partition": PARTITIONS[partition]},
        "teacher": MODELS[model],
        "student": MODELS[model],
        "method": [KNOT],
    }


def measure(experiment: str, model: str, dataset: str, partition: str, seed: int) -> dict[str, Any]:
    """Run one seed and return the test scores of its students and ensemble."""
    baselines = experiment == "default" and model == "bow" and partition != "iid"
    with TemporaryDirectory() as folder:
        run = {"seeds": [seed], "run.output_dir": folder, "run.baselines": baselines}
        result = fedkd.run(scenario(dataset, model, partition), EXPERIMENTS[experiment] | run)
        metrics = result.metrics
        scores = {k: v for k, v in metrics["accuracy"].items() if not k.startswith("teacher")}
        if experiment == "audit":
            scores = {name: a.auc for name, a in audit_seed(result.seeds[0]).pooled.items()}
        elif partition == "iid":
            scores["macro_f1"] = metrics["macro_f1"].iloc[0]
    return {name: round(value, 4) for name, value in scores.items()}


def main() -> None:
    """Measure the missing runs, or print the means over seeds."""
    parser = command_line(__doc__, "tables")
    parser.add_argument("--experiment", nargs="+", default=["default"], choices=EXPERIMENTS)
    for name, values in (("model", MODELS), ("dataset", DATASETS), ("partition", PARTITIONS)):
        parser.add_argument(f"--{name}", nargs="+", default=list(values))
    args = parser.parse_args()
    results = read_results(args.file)
    if args.command == "tables":
        for _, frame in pd.DataFrame(results).groupby("experiment"):
            groups = frame.dropna(axis=1, how="all").groupby(KEYS[:-1])
            print(groups.mean().assign(seed=groups.size()).round(3).to_string(na_rep=""))
        return
    done = {tuple(result[key] for key in KEYS) for result in results}
    for case in product(*(getattr(args, key) for key in KEYS[:-1]), range(args.seeds)):
        if case not in done:
            results.append(dict(zip(KEYS, case, strict=True)) | measure(*case))
            write_results(args.file, results)


if __name__ == "__main__":
    main()
