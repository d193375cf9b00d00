"""Accuracy with transfer set augmentation, an off-domain transfer set and a public pool.

python -m benchmarks.quality.transfer_set measure benchmarks/results/transfer_set.json --seeds 3
python -m benchmarks.quality.transfer_set table benchmarks/results/transfer_set.json
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

import pandas as pd

from benchmarks.evidence import command_line, grid, measure_or_exit, read_results
from fedkd.app.experiment.runner import open_engine, run_seed
from fedkd.app.report.results import read_result
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.config import DataConfig
from fedkd.data.corpus import load_unlabeled

BOW = {"model": "bow"}
MINILM = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}
PARTITIONS = {"dirichlet": {"by": "dirichlet", "alpha": 0.1}, "shards": {"by": "shards"}}
POOL_SOURCES = ("ag_news", "amazon_domains", "dailydialog", "meld", "snips", "sst2")
CASES: dict[str, tuple[dict[str, str], dict[str, Any]]] = {
    "minilm-sst2": (MINILM, {"source": "sst2", "max_samples": 1500}),
    "pool-random": (BOW, {"source": "pool", "max_samples": 8000}),
    "pool-all": (BOW, {"source": "pool", "num_augmented": 8000}),
    "augmented": (BOW, {"from": "train", "max_samples": 1500, "num_augmented": 6000}),
    "not-augmented": (BOW, {"from": "train", "max_samples": 1500}),
}


def write_pool(file: Path) -> str:
    """Write about 80,000 texts unrelated to banking, at most 30,000 per source."""
    parts = (load_unlabeled(name, DataConfig(source=name))[0].text for name in POOL_SOURCES)
    pd.DataFrame({"text": [t for part in parts for t in part[:30000]]}).to_csv(file, index=False)
    return str(file)


def measure(data: str, case: str, partition: str, seed: int) -> dict[str, float]:
    """Return the test accuracy of a default KNOT student and its ensemble of ten teachers."""
    model, transfer = CASES[case]
    with tempfile.TemporaryDirectory() as folder:
        if transfer.get("source") == "pool":
            transfer = transfer | {"source": write_pool(Path(folder, "pool.csv"))}
        scenario = parse_scenario(
            {
                "name": case,
                "data": {"source": data, "transfer": transfer},
                "clients": {"count": 10, "partition": PARTITIONS[partition]},
                "teacher": model,
                "student": model,
                "method": [{"name": "knot"}],
                "run": {"output_dir": folder},
            }
        )
        with open_engine(scenario) as grid_for:
            result = read_result(run_seed(scenario, seed, grid_for))
    (student,) = result.methods.values()
    return {
        "queries": result.num_transfer or 0,
        "student": round(student["accuracy"], 4),
        "ensemble": round(result.baselines["ensemble"]["accuracy"], 4),
    }


def main() -> None:
    parser = command_line(__doc__, "table")
    parser.add_argument("--data", nargs="+", default=["banking77"])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--partitions", nargs="+", choices=PARTITIONS, default=list(PARTITIONS))
    args = parser.parse_args()
    runs = {"data": args.data, "case": args.cases, "partition": args.partitions}
    if args.command == "table":
        columns = {"seed": "count", "queries": "mean", "student": "mean", "ensemble": "mean"}
        results = pd.DataFrame(read_results(args.file))
        print(results.groupby(list(runs)).agg(columns).round(3).to_string())
    else:
        measure_or_exit(args.file, grid(**runs, seed=range(args.seeds)), measure)


if __name__ == "__main__":
    main()
