"""Measure the missing controls of the quality suite's stored release, and update the pages.

It resumes after an interruption, and several processes can share the work. It needs the suite's
datasets, which ``benchmarks/README.md`` lists.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Sequence
from fnmatch import fnmatch
from functools import partial
from pathlib import Path

from benchmarks.evidence import measure_or_exit
from benchmarks.quality.full import plots, tables
from benchmarks.quality.full.records import RESULTS, Results
from benchmarks.quality.full.runs import CASES, SEEDS, measure, planned_runs
from fedkd._utils.files import write_text

CACHE = Path("runs/suite/cache")


def update_pages() -> None:
    """Write the stored results to the pages and the plots."""
    results = Results()
    for page in tables.PAGES:
        write_text(page, tables.render(page, results))
    for plot in plots.PLOTS:
        plots.write_plot(plot, results)


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command line. It exits with an error at the end if any run failed."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.quality.full", description=__doc__)
    parser.add_argument("--cases", nargs="+", default=["*"], help="patterns, such as 'gusto*'")
    parser.add_argument("--runs", nargs="+", default=["*"], help="such as one-round or fedavg")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--results", type=Path, default=RESULTS, help="another file of results")
    parser.add_argument("--render", action="store_true", help="only update the pages")
    options = parser.parse_args(arguments)
    if options.render:
        update_pages()
        return
    keys = [
        key
        for key in planned_runs(options.seeds)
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
