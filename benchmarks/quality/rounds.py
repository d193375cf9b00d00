"""Anchored rounds where the quality suite does not run them, beside student 0 and one round.

It covers the strict bound on the suite's tables, 100 clients, LELP, public queries
without statistics, boosted trees as teachers, a frozen image backbone,
and IID clients with a CNN against FedAvg. Like the
suite, it resumes, and measures again when the code changes.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import pandas as pd

from benchmarks.evidence import Record, grid, measure_or_exit, read_results, write_results
from benchmarks.quality.full.supervised import average_weights
from benchmarks.quality.settings import BOOSTING, PARTITIONS
from benchmarks.suite import cases as suite
from benchmarks.suite.scores import PooledData
from fedkd._utils.compute_settings import use_runtime
from fedkd.app.run.runner import open_engine, run_seed
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.cache.keys import code_hash
from fedkd.results.seed_result import read_result

RESULTS = Path(__file__).parents[1] / "results" / "rounds.json"
OUTPUT = Path("runs/suite")  # for its cached embeddings
ROUNDS = {
    "algorithm": {"name": "anchored"},
    "one round": {"count": 1},
    "bounded": {"bounded": True},
}
MAX_DIGIT_INTENSITY = 16
COLUMNS = ("student 0", "rounds", "one round", "bounded", "fedavg")


@dataclass(frozen=True)
class Row:
    """A case of the suite with other settings.

    Attributes:
        case: The data, clients and models.
        tables: Tables that replace those of its scenario.
        num_public: The number of training samples that serve as queries, in place of statistics.
        runs: Keys of ``ROUNDS``, or "fedavg". All see the same private samples.
    """

    case: suite.Case
    tables: suite.Tables = field(default_factory=dict)
    num_public: int | None = None
    runs: tuple[str, ...] = ("rounds", "one round")

    def scenario(self, run: str, seed: int, folder: Path) -> Scenario:
        """Return the scenario of one run and seed, and write its files to ``folder``."""
        values = self.case.tables(seed, folder) | self.tables
        if self.num_public:
            transfer = {"from": "train", "max_samples": self.num_public, "num_augmented": 0}
            values["data"] = values["data"] | {"transfer": transfer}
        return parse_scenario(values | {"rounds": ROUNDS.get(run, {"count": 1})})


def _iid_images(folder: Path, seed: int) -> suite.Tables:
    """Save the rows of ``optdigits`` as images of 8 × 8 pixels."""
    arrays: dict[str, Any] = {}
    for split in ("train", "test"):
        rows = pd.read_csv(suite.data_dir() / "tables" / "optdigits" / f"{split}.csv")
        arrays[f"y_{split}"] = rows.pop("label").to_numpy()
        # The file lacks the pixels that are always black.
        rows = rows.reindex(columns=[f"input{i + 1}" for i in range(8 * 8)], fill_value=0)
        pixels = rows.to_numpy().reshape(-1, 8, 8) * 255 // MAX_DIGIT_INTENSITY
        arrays[f"x_{split}"] = pixels.astype(np.uint8)
    np.savez(folder / "digits.npz", **arrays)
    clients = {"count": suite.NUM_CLIENTS, "partition": PARTITIONS["iid"]}
    return {"data": {"source": str(folder / "digits.npz")}, "clients": clients}


_LELP = {"method": [{"name": "lelp"}]}
_IMAGES = suite.Case("Images", {"model": "cnn", "channels": [8]}, _iid_images)
_DINO = {"model": "backbone", "name": "facebook/dinov2-small", "image_size": 28}
_SKEWED = {"clients": {"count": suite.NUM_CLIENTS, "partition": PARTITIONS["non-iid"]}}
_MANY_CLIENTS = {"clients": {"count": 100, "partition": PARTITIONS["non-iid"]}}
ROWS = {
    **{f"bounded/{n}": Row(suite.CASES[f"{n}/skew"], runs=("bounded",)) for n in suite.TABLES},
    "100/banking77": Row(suite.CASES["banking77/minilm"], _MANY_CLIENTS, runs=("rounds",)),
    "lelp/tic_tac_toe": Row(suite.CASES["tic_tac_toe/skew"], _LELP, runs=("rounds",)),
    "public/tic_tac_toe": Row(suite.CASES["tic_tac_toe/skew"], num_public=200),
    "public/optdigits": Row(suite.CASES["optdigits/skew"], num_public=1000),
    "public/banking77": Row(suite.CASES["banking77/minilm"], num_public=1500),
    "boosting/tic_tac_toe": Row(suite.CASES["tic_tac_toe/skew"], {"teacher": BOOSTING}),
    "boosting/car": Row(suite.CASES["car/skew"], {"teacher": BOOSTING}),
    "backbone/optdigits": Row(suite.Case("Images", _DINO, _iid_images), _SKEWED),
    "cnn/optdigits": Row(_IMAGES, num_public=1000, runs=("rounds", "one round", "fedavg")),
}


def measure(case: str, run: str, seed: int) -> Record:
    """Return the test metrics of one run by column, with student 0 if it has rounds."""
    with TemporaryDirectory() as folder:
        scenario = ROWS[case].scenario(run, seed, Path(folder))
        if run == "fedavg":
            scores = average_weights(PooledData.of(scenario), {})["student"]
            return {"models": {run: _rounded(scores)}}
        with use_runtime(scenario.run), open_engine(scenario) as grid_for:
            result = read_result(run_seed(scenario, seed, grid_for))
    key, scores = next(iter(result.methods.items()))
    models = {run: _rounded(scores)}
    if run == "rounds":
        models["student 0"] = _rounded(result.rounds[0]["students"][key])
    return {"models": models, "num_rounds": result.num_rounds}


def _rounded(scores: Record) -> Record:
    return {name: round(scores[name], 4) for name in ("accuracy", "nll", "ece") if name in scores}


def format_table(records: Sequence[Record]) -> Iterator[str]:
    """Yield a header, and then the accuracy and NLL of each case and seed."""
    rows: dict[str, Record] = {}
    for record in records:
        rows.setdefault(f"{record['case']} {record['seed']}", {}).update(record["models"])
    yield f"{'accuracy/NLL by seed':24}" + "".join(f"{name:>11}" for name in COLUMNS)
    for title, models in rows.items():
        cells = {name: f"{m['accuracy']:.3f}/{m['nll']:.2f}" for name, m in models.items()}
        yield f"{title:24}" + "".join(f"{cells.get(name, '–'):>11}" for name in COLUMNS)


def main(arguments: Sequence[str] | None = None) -> None:
    """Measure what is missing for this version of the code, and print it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cases", nargs="+", default=["*"], help="patterns, such as 'public/*'")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0])
    parser.add_argument("--save", action="store_true", help=f"replace {RESULTS.name}")
    options = parser.parse_args(arguments)
    cases = [case for case in ROWS if any(fnmatch(case, pattern) for pattern in options.cases)]
    if not cases:
        parser.error(f"No case matches --cases. The cases are: {', '.join(ROWS)}")
    suite.data_dir()
    keys = [k for c in cases for k in grid(case=[c], run=ROWS[c].runs, seed=options.seeds)]
    file = OUTPUT / f"{code_hash()[:12]}-rounds.json"
    measure_or_exit(file, keys, measure)
    records = [r for r in read_results(file) if r["case"] in cases and r["seed"] in options.seeds]
    print("\n".join(format_table(records)))
    if options.save:
        write_results(RESULTS, records)


if __name__ == "__main__":
    os.environ.setdefault("FEDKD_CACHE", str((OUTPUT / "cache").resolve()))
    main()
