"""Measure CPU time and peak memory with millions of rows and hundreds of clients.

    python -m benchmarks.speed.scale [reading] [million] [five-million] [text-clients]

Each case runs in its own single-threaded process, without workers or the cache.
The tables are generated: four sites with one CSV file each, 15
numeric and 5 categorical columns, and two classes. Whole runs use the default settings, and their
times include imports. ``text-clients`` needs ``amazon_domains/`` under ``FEDKD_DATA``.
"""

# ruff: noqa: PLC0415  # Only the measured processes import the simulator.
import argparse
import multiprocessing
import os
import resource
import sys
import tempfile
import time
import timeit
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.csv

NUM_ROWS = {"reading": 10**6, "million": 10**6, "five-million": 5 * 10**6}
CASES = (*NUM_ROWS, "text-clients")
NUM_SITES = 4
NUM_NUMERIC = 15
NUM_LEVELS = (2, 3, 5, 12, 50)  # of each categorical column
MISSING_RATE = 0.05  # in the first numeric column
NUM_TEXT_CLIENTS = 300
NUM_READS = 3
Metrics = dict[str, Any]


def write_sites(folder: Path, num_rows: int) -> list[str]:
    """Write ``num_rows`` rows from a logistic model, and return the path of each site's file."""
    rng = np.random.default_rng(0)
    weights = rng.normal(0, 0.4, NUM_NUMERIC)
    effects = [rng.normal(0, 0.4, count) for count in NUM_LEVELS]
    size = num_rows // NUM_SITES
    paths = []
    for site in range(NUM_SITES):
        numbers = rng.normal(0.1 * site, 1, (NUM_NUMERIC, size)).round(3)
        logits = weights @ numbers + numbers[1] * numbers[2]
        columns = {f"x{index}": pa.array(values) for index, values in enumerate(numbers)}
        columns["x0"] = pa.array(numbers[0], mask=rng.random(size) < MISSING_RATE)
        for index, effect in enumerate(effects):
            codes = rng.integers(len(effect), size=size)
            columns[f"c{index}"] = pa.array([f"v{code}" for code in range(len(effect))]).take(codes)
            logits += effect[codes]
        columns["label"] = pa.array(np.where(logits > rng.logistic(size=size), "yes", "no"))
        paths.append(str(folder / f"site{site}.csv"))
        options = pyarrow.csv.WriteOptions(quoting_style="none")
        pyarrow.csv.write_csv(pa.table(columns), paths[-1], options)
    return paths


def measure_reading(paths: list[str]) -> Metrics:
    """Time reading, type inference and validation against ``pandas.read_csv``."""
    from fedkd.data.config import DataConfig
    from fedkd.data.readers.conforming import conform_sources
    from fedkd.data.readers.sources import read_source, resolve_sources
    from fedkd.data.readers.tables import ColumnNames

    data = DataConfig.model_validate({"source": paths, "input_type": "table"})

    def read() -> object:
        columns = ColumnNames.of(data)
        sources = [read_source(source, columns, ["train"]) for source in resolve_sources(paths)]
        return conform_sources(sources, data)

    seconds = _best_cpu_seconds(read)
    result = {"cpu_seconds": seconds, "peak_gb": _peak_gb()}
    reference = _best_cpu_seconds(lambda: [pd.read_csv(path) for path in paths])
    return result | {"pandas_cpu_seconds": reference, "ratio": seconds / reference}


def measure_run(settings: dict[str, Any], folder: Path) -> Metrics:
    """Run a scenario to its report in ``folder``, and return what this process has used."""
    from fedkd._utils.files import read_json
    from fedkd._utils.progress import disable_progress
    from fedkd.app.run.runner import run_scenario
    from fedkd.app.scenario.load import parse_scenario

    run = {"output_dir": str(folder / "runs")}
    with disable_progress():
        finished = run_scenario(
            parse_scenario(
                {
                    "name": "scale",
                    "seeds": [0],
                    "method": [{"name": "knot"}],
                    "run": run,
                    **settings,
                }
            )
        )
    (scores,) = read_json(finished.seeds[0].result)["methods"].values()
    return {
        "cpu_seconds": time.process_time(),
        "peak_gb": _peak_gb(),
        "accuracy": scores["accuracy"],
    }


def table_settings(paths: list[str]) -> dict[str, Any]:
    """Return the default scenario with one client per file."""
    return {
        "data": {"source": paths, "input_type": "table", "domain_column": "source"},
        "clients": {"count": NUM_SITES, "partition": {"by": "domain"}},
        "teacher": {"model": "mlp"},
        "student": {"model": "mlp"},
    }


def text_settings() -> dict[str, Any]:
    """Return the default bag-of-words scenario with Amazon's reviews spread over many clients."""
    return {
        "data": {"source": str(Path(os.environ["FEDKD_DATA"], "amazon_domains"))},
        "clients": {"count": NUM_TEXT_CLIENTS},
        "teacher": {"model": "bow"},
        "student": {"model": "bow"},
    }


def measure(case: str) -> Metrics:
    """Prepare the data of one of ``CASES``, and measure it in a new process."""
    with tempfile.TemporaryDirectory() as directory:
        folder = Path(directory)
        if case == "text-clients":
            size = {"clients": NUM_TEXT_CLIENTS}
            return size | _in_subprocess(measure_run, text_settings(), folder)
        # A child starts with its parent's peak memory, so the parent must stay small.
        paths = _in_subprocess(write_sites, folder, NUM_ROWS[case])
        size = {"rows": NUM_ROWS[case], "clients": NUM_SITES}
        if case == "reading":
            return size | _in_subprocess(measure_reading, paths)
        return size | _in_subprocess(measure_run, table_settings(paths), folder)


def _in_subprocess[T](function: Callable[..., T], *arguments: object) -> T:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        return executor.submit(function, *arguments).result()


def _best_cpu_seconds(function: Callable[[], object]) -> float:
    return min(timeit.repeat(function, timer=time.process_time, repeat=NUM_READS, number=1))


def _peak_gb() -> float:
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e9


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", help=f"any of {', '.join(CASES)} (default: all)")
    arguments = parser.parse_args()
    if unknown := set(arguments.cases) - set(CASES):
        parser.error(f"unknown cases: {', '.join(sorted(unknown))}")
    os.environ.update(OMP_NUM_THREADS="1", FEDKD_CACHE="off", FEDKD_N_JOBS="1")
    for case in arguments.cases or CASES:
        metrics = {key: round(value, 3) for key, value in measure(case).items()}
        print(case, metrics, flush=True)


if __name__ == "__main__":
    main()
