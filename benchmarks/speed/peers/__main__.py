"""Measure what stock Flower and pfl-research need to reach the test AUROC of fedkd's defaults.

Each job is a new process without cached results. The peers get the learning rate and the number of
rounds that reach the target soonest. That choice sees the test set and is not timed, which favors
them. pfl pins an old dp-accounting, so run ``pip install --no-deps pfl prv-accountant``.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory, TemporaryFile

import pandas as pd
import psutil
import tomli_w

from benchmarks.evidence import Record, write_results
from benchmarks.speed.peers.task import LABEL, Model, write_split
from benchmarks.suite.cases import CASES, data_dir
from benchmarks.suite.scores import PooledData, owners
from fedkd.app.scenario.load import load_scenario
from fedkd.data.samples import Samples
from fedkd.data.types.table import TableRows
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result

ROOT = Path(__file__).parents[3]
RESULTS = ROOT / "benchmarks" / "results" / "peers.json"
JOBS = {"GUSTO": "gusto", "Amazon": "amazon/bow"}
PEERS = {"Flower": "in_flower", "pfl-research": "in_pfl"}
LEARNING_RATES = (0.3, 1.0, 0.1, 3.0, 0.03)
MAX_ROUNDS = 50
NUM_REPEATS = 3
POLL_SECONDS = 0.2


def measure_process(*arguments: object) -> tuple[Record, str]:
    """Run Python, and return the cost of all its processes and its output.

    Nobody waits for Ray's workers, so they are polled. Shared memory is counted once.
    """
    seconds = {}
    peak = 0
    env = os.environ | {"OMP_NUM_THREADS": "1", "FLWR_TELEMETRY_ENABLED": "0", "FEDKD_CACHE": ""}
    command = [sys.executable, *map(str, arguments)]
    with TemporaryFile("w+") as output:
        root = psutil.Popen(command, cwd=ROOT, env=env, stdout=output)
        while root.poll() is None:
            memory = 0
            for process in (root, *root.children(recursive=True)):
                with suppress(psutil.Error):
                    times = process.cpu_times()
                    seconds[process.pid] = times.user + times.system
                    memory += process.memory_full_info().pss
            peak = max(peak, memory)
            time.sleep(POLL_SECONDS)
        if root.returncode:
            raise subprocess.CalledProcessError(root.returncode, command)
        output.seek(0)
        cost = {"cpu_seconds": round(sum(seconds.values()), 1), "peak_gb": round(peak / 1e9, 2)}
        return cost, output.read()


def measure_fedkd(case: str, folder: Path, *, baselines: bool) -> Record:
    """Time ``fedkd run`` on a case of the suite, including its report."""
    tables = CASES[case].tables(0, folder)
    tables["run"] = {"output_dir": str(folder / f"runs-{baselines}")}
    if not baselines:
        tables["run"]["baselines"] = False
    file = folder / "scenario.toml"
    file.write_text(tomli_w.dumps(tables), encoding="utf-8")
    cost, _ = measure_process("-m", "fedkd", "run", file, "--quiet")
    result = read_result(RunDirectory(load_scenario(file).folder(0)))
    (scores,) = result.methods.values()
    up, down = result.training_bytes
    return {"auroc": scores["auroc"], "rounds": result.num_rounds, "up": up, "down": down} | cost


def export_split(case: str, folder: Path) -> str:
    """Write the samples of fedkd's run for the peers, and return their directory."""
    data = PooledData.of(CASES[case].scenario(0, folder))
    clients = [part for _, part in _frame(data.train).groupby(owners(data.train))]
    write_split(folder / "split", clients, _frame(data.test))
    return str(folder / "split")


def _frame(samples: Samples) -> pd.DataFrame:
    rows = samples.inputs
    if not isinstance(rows, TableRows):
        return pd.DataFrame({"text": list(rows), LABEL: samples.label})
    columns = dict(zip(rows.numeric, rows.numbers.T, strict=True))
    columns |= dict(zip(rows.categorical, rows.categories.T, strict=True))
    return pd.DataFrame(columns | {LABEL: samples.label})


def fedavg_scores(split: str, learning_rate: float) -> Iterator[float]:
    """Yield the test AUROC after each round, without a framework."""
    model = Model(split)
    while True:
        copies = [deepcopy(model) for _ in range(model.num_clients)]
        sizes = [local.train_epoch(client, learning_rate) for client, local in enumerate(copies)]
        for name, weight in model.state_dict().items():
            pairs = zip(sizes, copies, strict=True)
            weight.copy_(sum(size * local.state_dict()[name] for size, local in pairs) / sum(sizes))
        yield model.test_auroc()


def tune(split: str, target: float) -> tuple[float, int]:
    """Return the learning rate and round that reach ``target`` first, or else come closest."""
    shortfalls = {}
    limit = MAX_ROUNDS
    for rate in LEARNING_RATES:
        for number, score in enumerate(islice(fedavg_scores(split, rate), limit), start=1):
            shortfalls[rate, number] = max(0, target - score)
            if score >= target:
                limit = number - 1
                break
    return min(shortfalls, key=lambda trial: (shortfalls[trial], trial[1]))


def measure_peer(module: str, split: str, rate: float, num_rounds: int) -> Record:
    """Time a peer. Its bytes are the weights alone."""
    code = f"from {__package__}.{module} import run; print(run({split!r}, {rate}, {num_rounds}))"
    cost, output = measure_process("-c", code)
    model = Model(split)
    size = num_rounds * model.num_clients * sum(weight.nbytes for weight in model.parameters())
    outcome = {"auroc": float(output.split()[-1]), "rounds": num_rounds, "up": size, "down": size}
    return outcome | cost | {"learning_rate": rate}


def measure_job(case: str, folder: Path, num_repeats: int) -> dict[str, Record]:
    """Return each tool's median cost, with its CPU time as a ratio to Flower's.

    The tools take turns, so that a cold start or a busy moment does not count against one of them.
    """
    split = export_split(case, folder)
    schedule = None
    repeats = []
    for repeat in range(num_repeats):
        (own := folder / str(repeat)).mkdir()
        rows = {
            "fedkd, no baselines": measure_fedkd(case, own, baselines=False),
            "fedkd": measure_fedkd(case, own, baselines=True),
        }
        schedule = schedule or tune(split, rows["fedkd"]["auroc"])
        rows |= {tool: measure_peer(module, split, *schedule) for tool, module in PEERS.items()}
        repeats.append(rows)
    return summarize(repeats)


def summarize(repeats: list[dict[str, Record]]) -> dict[str, Record]:
    """Combine the repeats of one job, which only differ in their time and memory."""
    rows = {tool: row | {"repeats": len(repeats)} for tool, row in repeats[0].items()}
    for tool, row in rows.items():
        for cost in ("cpu_seconds", "peak_gb"):
            row[cost] = round(median(run[tool][cost] for run in repeats), 2)
    flower = rows["Flower"]["cpu_seconds"]
    return {tool: row | {"ratio": row["cpu_seconds"] / flower} for tool, row in rows.items()}


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--save", action="store_true", help=f"replace {RESULTS.name}")
    parser.add_argument("--repeats", type=int, default=NUM_REPEATS, help="runs of each tool")
    options = parser.parse_args()
    if find_spec("pfl") is None:
        parser.error("pfl-research is missing. Run `pip install --no-deps pfl prv-accountant`.")
    data_dir()
    records = []
    for job, case in JOBS.items():
        with TemporaryDirectory() as folder:
            rows = measure_job(case, Path(folder), options.repeats)
        print(job, pd.DataFrame(rows).T.round(3).to_string(), sep="\n", flush=True)
        records += [{"job": job, "tool": tool} | row for tool, row in rows.items()]
    if options.save:
        write_results(RESULTS, records)


if __name__ == "__main__":
    main()
