"""Measure what stock Flower and pfl-research need to reach the test AUROC of fedkd's defaults.

Each job is a new process without cached results. The peers get the learning rate and the number of
rounds that reach the target soonest, and their fastest number of workers. Those choices see the
test set and are not timed, which favors them.

pfl pins an old dp-accounting and Python, so install it with ``PFL_INSTALL``.
"""

import argparse
import shlex
from collections import defaultdict
from collections.abc import Iterator, Sequence
from copy import deepcopy
from importlib.util import find_spec
from itertools import islice
from operator import itemgetter
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import pandas as pd
import tomli_w

from benchmarks.evidence import Record
from benchmarks.pages import update_pages
from benchmarks.speed import report
from benchmarks.speed.peers.task import LABEL, Model, write_split
from benchmarks.speed.processes import COSTS, ROOT, compile_sources, measure_process, python, shell
from benchmarks.speed.records import save_records
from benchmarks.suite.cases import CASES, data_dir
from benchmarks.suite.scores import PooledData, owners
from fedkd._utils.resource_limits import granted_cores
from fedkd.app.scenario.load import load_scenario
from fedkd.data.samples import Samples
from fedkd.data.types.table import TableRows
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_result import read_result

JOBS = {"GUSTO": "gusto", "Amazon": "amazon/bow"}
PEERS = {"Flower": "in_flower", "pfl-research": "pfl_workers"}
PFL_INSTALL = "pip install --no-deps --ignore-requires-python pfl prv-accountant"
LEARNING_RATES = (0.3, 1.0, 0.1, 3.0, 0.03)
MAX_ROUNDS = 50
NUM_REPEATS = 3


def measure_fedkd(case: str, folder: Path, *, baselines: bool) -> Record:
    """Time ``fedkd run`` on a case of the suite, including its report."""
    tables = CASES[case].tables(0, folder)
    tables["run"] = {"output_dir": str(folder / "runs")}
    if not baselines:
        tables["run"]["baselines"] = False
    file = folder / "scenario.toml"
    file.write_text(tomli_w.dumps(tables), encoding="utf-8")
    cost, _ = measure_process(shell(f"fedkd run {shlex.quote(str(file))} --quiet"), folder)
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


def layouts(tool: str, cores: int) -> list[tuple[int, int]]:
    """Return the numbers of workers, and of threads in each, that a peer is tried with.

    Example:
        >>> layouts("Flower", 6), layouts("pfl-research", 2)
        ([(1, 1), (2, 1), (4, 1), (6, 1)], [(1, 1), (1, 2), (2, 1)])
    """
    found = {(min(2**power, cores), 1) for power in range(cores.bit_length() + 1)}
    if tool != "Flower":  # Ray sets its workers' threads.
        found.add((1, cores))
    return sorted(found)


def measure_peer(
    tool: str, split: str, rate: float, num_rounds: int, workers: int, threads: int
) -> Record:
    """Time one run of a peer. Its bytes are the weights alone."""
    call = f"run({split!r}, {rate}, {num_rounds}, {workers})"
    command = python(f"from {__package__}.{PEERS[tool]} import run; print({call})")
    cost, output = measure_process(command, Path(split), OMP_NUM_THREADS=str(threads))
    model = Model(split)
    size = num_rounds * model.num_clients * sum(weight.nbytes for weight in model.parameters())
    outcome = {"auroc": float(output.split()[-1]), "rounds": num_rounds, "up": size, "down": size}
    return outcome | cost | {"learning_rate": rate, "workers": workers, "threads": threads}


def measure_job(case: str, folder: Path, num_repeats: int) -> Iterator[Record]:
    """Yield each run of each tool. They take turns, so that a busy moment counts against all."""
    split = export_split(case, folder)
    schedule = None
    for repeat in range(num_repeats):
        for tool, baselines in (("fedkd, no baselines", False), ("fedkd", True)):
            own = folder / f"{repeat}-{baselines}"
            own.mkdir()
            run = measure_fedkd(case, own, baselines=baselines)
            yield {"tool": tool} | run
        schedule = schedule or tune(split, run["auroc"])
        for tool in PEERS:
            for layout in layouts(tool, granted_cores()):
                yield {"tool": tool} | measure_peer(tool, split, *schedule, *layout)


def summarize(runs: Sequence[Record]) -> list[Record]:
    """Return the medians of each tool's fastest layout, with its wall time divided by Flower's."""
    repeats = defaultdict(list)
    for run in runs:
        repeats[run["tool"], run.get("workers"), run.get("threads")].append(run)
    by_tool = defaultdict(list)
    for (tool, *_), own in repeats.items():
        costs = {name: round(median(run[name] for run in own), 3) for name in COSTS}
        by_tool[tool].append(own[0] | costs | {"repeats": len(own)})
    wall = itemgetter("wall_seconds")
    fastest = {tool: min(rows, key=wall) for tool, rows in by_tool.items()}
    return [row | {"ratio": wall(row) / wall(fastest["Flower"])} for row in fastest.values()]


def main() -> None:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--jobs", nargs="+", default=JOBS, choices=JOBS)
    parser.add_argument("--repeats", type=int, default=NUM_REPEATS, help="runs of each tool")
    parser.add_argument("--save", action="store_true", help="store the results and update pages")
    options = parser.parse_args()
    if options.repeats < 1:
        parser.error("--repeats must be at least 1.")
    if find_spec("pfl") is None:
        parser.error(f"pfl-research is missing. Run `{PFL_INSTALL}`.")
    data_dir()
    compile_sources(ROOT)
    (ROOT / "runs").mkdir(exist_ok=True)
    for job in options.jobs:
        runs = []
        with TemporaryDirectory(dir=ROOT / "runs") as folder:
            for run in measure_job(JOBS[job], Path(folder), options.repeats):
                print(run, flush=True)
                runs.append({"job": job} | run)
        records = summarize(runs)
        print(report.format_peers(records), flush=True)
        if options.save:
            save_records("peers", records, "job", "tool")
            report.update()
            update_pages()


if __name__ == "__main__":
    main()
