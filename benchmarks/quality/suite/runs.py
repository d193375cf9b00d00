"""Execute benchmark runs and store one record per method and seed."""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import fedkd
from benchmarks.evidence import read_results, write_results
from fedkd.app.report.results import SeedResult, read_result

RESULTS = Path(__file__).parents[2] / "results" / "suite"
METRICS = ("accuracy", "macro_f1", "semantic_distance", "nll", "npmi", "diversity", "perplexity")
Record = dict[str, Any]


@dataclass(frozen=True)
class Run:
    """One seed of a scenario.

    Attributes:
        experiment: Name of the result file.
        setting: Partition or task within the experiment.
        methods: Rows of the run's metrics to record.
        learning_rate_seed: Reuse FedAvg's learning rate from this seed, or tune it if unknown.
    """

    experiment: str
    setting: str
    seed: int
    methods: tuple[str, ...]
    scenario: dict[str, Any]
    learning_rate_seed: int | None = None


def load_records(folder: Path, experiment: str) -> dict[tuple[str, str, int], Record]:
    """Return an experiment's records by (setting, method, seed)."""
    records = read_results(folder / f"{experiment}.json")
    return {(r["setting"], r["method"], r["seed"]): r for r in records}


def is_complete(run: Run, folder: Path) -> bool:
    records = load_records(folder, run.experiment)
    return all((run.setting, method, run.seed) in records for method in run.methods)


def measure(run: Run, folder: Path, output_dir: Path) -> None:
    """Execute a run in ``output_dir``, where it can resume, and add its records to ``folder``."""
    records = load_records(folder, run.experiment)
    overrides = {"name": run.experiment, "seeds": [run.seed], "run.output_dir": str(output_dir)}
    if tuned := records.get((run.setting, "fedavg", run.learning_rate_seed)):
        overrides["baseline.0.learning_rate"] = tuned["learning_rate"]
    results = fedkd.run(run.scenario, overrides)
    metrics, result = results.metrics.filter(METRICS).round(4), read_result(results.seeds[0])
    for method in run.methods:
        record = {"setting": run.setting, "method": method, "seed": run.seed}
        record |= metrics.loc[method].dropna().to_dict()
        if "topics" not in run.scenario:
            record |= _training_details(result, method)
        records[run.setting, method, run.seed] = record
    write_results(folder / f"{run.experiment}.json", [records[key] for key in sorted(records)])
    shutil.rmtree(results.folder)


def _training_details(result: SeedResult, method: str) -> Record:
    """Return a classifier's traffic in bytes, accuracy by round and learning rate search."""
    if method in result.methods:
        details = dict(zip(("up", "down"), result.training_bytes, strict=True))
        rounds = [entry["students"][method] for entry in result.rounds]
    elif rounds := (baseline := result.baselines[method]).get("rounds"):
        details = {key: rounds[-1][key] for key in ("up", "down")}
        details["learning_rate"] = baseline["learning_rate"]
        details["trials"] = {rate: round(score, 4) for rate, score in baseline["trials"].items()}
    else:
        return {}
    return details | ({"curve": [round(r["accuracy"], 4) for r in rounds]} if rounds else {})
