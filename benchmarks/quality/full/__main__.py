"""Measure the missing results of the benchmark, the most important first, and update its pages.

It resumes after an interruption, and several processes can share the work. The natural federations
need ``heart_disease/``, ``gusto/`` and ``amazon_domains/`` under ``FEDKD_DATA``.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.evidence import Record, find_result, measure_or_exit
from benchmarks.quality import synthetic
from benchmarks.quality.full import distillation, plots, supervised, tables
from benchmarks.quality.full.cases import (
    CASES,
    SEEDS,
    STAGES,
    TUNED_PER_SEED,
    is_planned,
    planned_runs,
)
from benchmarks.quality.full.records import RESULTS, Results
from fedkd._utils.files import write_text

CACHE = Path("runs/benchmark/cache")


def measure(results: Path, case: str, run: str, seed: int) -> Record:
    """Train one run's models and return its record.

    Args:
        results: The stored results, which may have tuned hyperparameters to reuse.
        case: Name of the case.
        run: Name of the run.
        seed: Seed of the data splits and of training.
    """
    with TemporaryDirectory() as temporary:
        folder = Path(temporary)
        if run in distillation.RUNS:
            return distillation.distill(
                distillation.run_scenario_of(CASES[case], run, seed, folder)
            )
        # Only a case that cannot run without public data withholds it from the other methods too.
        public = not is_planned(case, "synthetic")
        scenario = synthetic.build_scenario(CASES[case], seed, folder, public=public)
        data = supervised.PooledData.of(scenario)
        if run == "pooled":
            return supervised.train_pooled(data)
        source = {
            "case": case,
            "run": "fedavg" if run == "fedprox" else run,
            "seed": seed if case in TUNED_PER_SEED else SEEDS[0],
        }
        hyperparameters = (find_result(results, source) or {}).get("hyperparameters", {})
        if run == "xgboost":
            from benchmarks.quality.full.boosting import train_xgboost  # noqa: PLC0415 (optional)

            return train_xgboost(data, hyperparameters)
        return supervised.average_weights(data, run, hyperparameters)


def update_pages() -> None:
    """Write the stored results to both pages, the README and the plot."""
    results = Results()
    write_text(tables.PAGE, tables.render(results))
    write_text(tables.README, tables.render_readme(results))
    write_text(synthetic.PAGE, synthetic.render())
    plots.write_plot(results)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line. It exits with an error at the end if any run failed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.quality.full", description=__doc__)
    parser.add_argument("--stages", nargs="+", choices=list(STAGES), default=list(STAGES))
    parser.add_argument("--cases", nargs="+", default=["*"], help="patterns, such as 'gusto*'")
    parser.add_argument("--runs", nargs="+", default=["*"], help="such as synthetic or fedavg")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--results", type=Path, default=RESULTS, help="another file of results")
    parser.add_argument("--render", action="store_true", help="only update the pages")
    options = parser.parse_args(arguments)
    if options.render:
        update_pages()
        return
    keys = [
        key
        for key in planned_runs(options.stages, options.seeds)
        if any(fnmatch(key["case"], pattern) for pattern in options.cases)
        and any(fnmatch(key["run"], pattern) for pattern in options.runs)
    ]
    if not keys:
        parser.error(f"No run matches all of these options. The cases are: {', '.join(CASES)}")
    try:
        measure_or_exit(options.results, keys, partial(measure, options.results))
    finally:
        if options.results.resolve() == RESULTS.resolve():
            update_pages()


if __name__ == "__main__":
    os.environ.setdefault("FEDKD_CACHE", str(CACHE.resolve()))  # shares teachers and embeddings
    main()
