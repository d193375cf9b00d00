"""Five clients that have their teachers already, but one, on every engine: the same bits.

    FEDKD_DATA=… python -m benchmarks.pretrained_teachers FOLDER benchmarks/results/pretrained_teachers.json

``tests/system/pretrained_teachers.py`` says who they are; here they read short phrases of reviews. It
needs ``fedkd[onnx]`` and skl2onnx.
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
from fedkd.audit.run import audit_seed
from fedkd.experiment.runner import run_scenario
from fedkd.privacy.ledger_comparison import compare_ledgers
from tests.hub import SMOLLM2
from tests.system.pretrained_teachers import FiveClients

# Rows that others trained on, of the federation, and to test.
OUTSIDE, PRIVATE, TEST = 2000, 500, 60


def main() -> None:
    """Make the teachers, run the scenario on every engine, and write what came out."""
    folder, file = Path(sys.argv[1]).resolve(), Path(sys.argv[2])
    clients = FiveClients(folder, SMOLLM2, transfer=150)
    folder.mkdir(parents=True, exist_ok=True)
    if not (folder / "bert").is_dir():
        clients.write(*read_phrases(OUTSIDE + PRIVATE + TEST), OUTSIDE, PRIVATE, epochs=4)
    inline = run_scenario(clients.scenario("inline")).seeds[0]
    result, audit = read_json(inline.result), audit_seed(inline, 50)
    figures = {
        "teachers": {key: row["accuracy"] for key, row in result["baselines"].items()},
        "students": {key: row["accuracy"] for key, row in result["methods"].items()},
        "warnings": result["warnings"],
        "audit": {"labels": sorted(audit.label_inference), "members": sorted(audit.membership)},
        "inline": {"entries": len(list(inline.records("ledger")))},
    }
    write_json(file, figures)
    ray = run_scenario(clients.scenario("ray")).seeds[0]
    for engine, (run, ledgers) in {
        "ray": (ray, compare_ledgers(ray.root)),
        "loopback": clients.run_on_machines(inline),
    }.items():
        figures[engine] = {
            "same_bits": read_json(run.result)["hashes"] == result["hashes"],
            "entries": len(list(run.records("ledger"))),
            "ledgers_agree": len(ledgers.sides) == 2 and not ledgers.differences,
        }
    write_json(file, figures)


def read_phrases(rows: int) -> tuple[list[str], list[int]]:
    """Return so many phrases of sst2, and whether each is positive."""
    file = Path(os.environ["FEDKD_DATA"]) / "sst2" / "train.csv"
    types = pc.ConvertOptions(column_types={"label": pa.int64()})
    table = pc.read_csv(file, convert_options=types)
    table = table.take(np.random.default_rng(0).permutation(len(table))[:rows])
    return table["text"].to_pylist(), table["label"].to_pylist()


if __name__ == "__main__":
    main()
