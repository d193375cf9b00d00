"""Measure the missing results of the accuracy benchmark, then update docs/benchmark.md."""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

from benchmarks.quality.suite.comparison import comparison_runs
from benchmarks.quality.suite.images import image_runs
from benchmarks.quality.suite.papers import paper_runs
from benchmarks.quality.suite.plots import write_plots
from benchmarks.quality.suite.runs import RESULTS, is_complete, measure
from benchmarks.quality.suite.tables import PAGE, render
from fedkd._utils.files import write_text

OUTPUT_DIR = Path("runs/benchmark")


def main(arguments: Sequence[str] | None = None) -> None:
    runs = [*comparison_runs(), *image_runs(), *paper_runs()]
    parser = argparse.ArgumentParser(prog="python -m benchmarks.quality", description=__doc__)
    filters = {
        "experiment": [run.experiment for run in runs],
        "setting": [run.setting for run in runs],
        "method": [method for run in runs for method in run.methods],
        "seed": [run.seed for run in runs],
    }
    for name, values in filters.items():
        choices = list(dict.fromkeys(values))
        parser.add_argument(
            f"--{name}",
            nargs="+",
            type=int if name == "seed" else str.lower,
            choices=choices,
            default=choices,
            metavar=name.upper(),
            help="any of: %(choices)s (default: all)",
        )
    parser.add_argument(
        "--results", type=Path, default=RESULTS, help="another directory, to measure from scratch"
    )
    args = parser.parse_args(arguments)
    runs = [run for run in runs if run.experiment in args.experiment and run.seed in args.seed]
    runs = [run for run in runs if run.setting in args.setting and {*run.methods} & {*args.method}]
    if not runs:
        parser.error("No run matches all of these options.")
    pending = [run for run in runs if not is_complete(run, args.results)]
    print(f"{len(runs) - len(pending)} of {len(runs)} runs are already in {args.results}.")
    for index, run in enumerate(pending, start=1):
        title = f"{run.experiment}, {run.setting}, seed {run.seed}: {', '.join(run.methods)}"
        print(f"[{index}/{len(pending)}] {title}", flush=True)
        measure(run, args.results, OUTPUT_DIR)
    if args.results.resolve() == RESULTS.resolve():
        write_text(PAGE, render())
        write_plots(PAGE.parent / "assets")
        print(f"Updated {PAGE}.")


if __name__ == "__main__":
    main()
