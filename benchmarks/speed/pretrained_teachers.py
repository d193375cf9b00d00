"""Check that a run with pretrained teachers is bitwise reproducible across backends.

    python -m benchmarks.speed.pretrained_teachers DIR \\
        benchmarks/results/pretrained_teachers.json

Runs the five clients of ``tests/system/pretrained_teachers.py``, four of them with pretrained
teachers, on SST-2. Requires ``fedkd[onnx]`` and skl2onnx.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

os.environ["OMP_NUM_THREADS"] = "1"

import numpy as np
import pyarrow as pa
import pyarrow.csv as pc

from fedkd._utils.files import read_json, write_json
from fedkd.app.audit.run import audit_seed
from fedkd.app.experiment.runner import run_scenario
from fedkd.data.catalog.download import fetch_dataset
from fedkd.federation.privacy.ledger_comparison import compare_ledgers
from tests.hub import SMOLLM2
from tests.system.pretrained_teachers import FiveClients

# Sample counts for teacher pretraining, the federation and testing.
PRETRAIN, PRIVATE, TEST = 2000, 500, 60


def main() -> None:
    """Build the teachers, run the scenario on each backend and save the results."""
    folder, file = Path(sys.argv[1]).resolve(), Path(sys.argv[2])
    clients = FiveClients(folder, SMOLLM2, transfer=150)
    folder.mkdir(parents=True, exist_ok=True)
    if not (folder / "bert").is_dir():
        clients.write(*read_phrases(PRETRAIN + PRIVATE + TEST), PRETRAIN, PRIVATE, epochs=4)
    inline = run_scenario(clients.scenario("inline")).seeds[0]
    result, audit = read_json(inline.result), audit_seed(inline, 50)
    metrics = {
        "teachers": {key: row["accuracy"] for key, row in result["baselines"].items()},
        "students": {key: row["accuracy"] for key, row in result["methods"].items()},
        "warnings": result["warnings"],
        "audit": {"labels": sorted(audit.label_inference), "members": sorted(audit.membership)},
        "inline": {"entries": len(list(inline.records("ledger")))},
    }
    write_json(file, metrics)
    ray = run_scenario(clients.scenario("ray")).seeds[0]
    for engine, (run, ledgers) in {
        "ray": (ray, compare_ledgers(ray.root)),
        "deployed": clients.run_deployed(inline),
    }.items():
        metrics[engine] = {
            "bitwise_identical": read_json(run.result)["hashes"] == result["hashes"],
            "entries": len(list(run.records("ledger"))),
            "ledgers_agree": len(ledgers.sides) == 2 and not ledgers.differences,
        }
    write_json(file, metrics)


def read_phrases(num_samples: int) -> tuple[list[str], list[int]]:
    """Return a fixed random sample of SST-2 phrases and their binary labels."""
    file = fetch_dataset("sst2") / "train.csv"
    types = pc.ConvertOptions(column_types={"label": pa.int64()})
    table = pc.read_csv(file, convert_options=types)
    table = table.take(np.random.default_rng(0).permutation(len(table))[:num_samples])
    return table["text"].to_pylist(), table["label"].to_pylist()


if __name__ == "__main__":
    main()
