"""Run fedkd's defaults on tables, clinical sites and texts, and compare with a stored run.

It resumes after an interruption, and several processes can share the work. The exit code is 1 if a
case regresses. ``benchmarks/README.md`` describes the datasets and the table.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Sequence
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.evidence import Record, grid, measure_or_exit, read_results, write_results
from benchmarks.suite.cases import CASES, data_dir
from benchmarks.suite.report import by_case, format_report, regresses
from benchmarks.suite.scores import score_fedkd, score_pooled
from fedkd._utils.cache.keys import code_hash
from fedkd.app.scenario.config import Scenario

STORED = Path(__file__).parents[1] / "results" / "suite"
OUTPUT = Path("runs/suite")
SEEDS = (0, 1, 2)


def measure(
    scorer: Callable[[Scenario], Record], epsilon: float | None, *, case: str, seed: int
) -> Record:
    """Apply ``scorer`` to the scenario of one case and seed, in a temporary directory."""
    with TemporaryDirectory() as folder:
        return scorer(CASES[case].scenario(seed, Path(folder), epsilon))


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Read the command line, and replace the patterns of cases by their names."""
    stored = sorted(file.stem for file in STORED.glob("*.json") if file.stem != "pooled")
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suite", description=__doc__)
    parser.add_argument("--cases", nargs="+", default=["*"], help="patterns, such as 'gusto*'")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--epsilon", type=float, help="add DP and secure aggregation")
    parser.add_argument("--against", default="previous", help=f"one of {', '.join(stored)}")
    parser.add_argument("--save", metavar="NAME", help="store this run, usually as 'previous'")
    options = parser.parse_args(arguments)
    options.cases = [c for c in CASES if any(fnmatch(c, pattern) for pattern in options.cases)]
    if not options.cases:
        parser.error(f"No case matches --cases. The cases are: {', '.join(CASES)}")
    if stored and options.against not in stored:
        parser.error(f"--against must be one of {', '.join(stored)}")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure what is missing for this version of the code, print it and return the exit code."""
    options = parse_arguments(arguments)
    data_dir()
    keys = grid(seed=options.seeds, case=options.cases)
    file = OUTPUT / f"{code_hash()[:12]}-epsilon-{options.epsilon}.json"
    measure_or_exit(file, keys, partial(measure, score_fedkd, options.epsilon))
    measure_or_exit(STORED / "pooled.json", keys, partial(measure, score_pooled, None))
    records = [r for r in read_results(file) if {"seed": r["seed"], "case": r["case"]} in keys]
    current = by_case(records, "student")
    previous = by_case(read_results(STORED / f"{options.against}.json"), "student")
    pooled = by_case(read_results(STORED / "pooled.json"), "logistic", "boosting")
    print(format_report(current, previous, pooled))
    worse = [case for case in current if regresses(current[case], previous.get(case, {}))]
    print(f"\nRegressions (!) against {options.against}: {len(worse)}. Results: {file}")
    if options.save:
        _store(records, STORED / f"{options.save}.json")
    return int(bool(worse))


def _store(records: Sequence[Record], file: Path) -> None:
    """Replace the stored records of the same cases and seeds, and keep the others."""
    merged = {(r["seed"], r["case"]): r for r in (*read_results(file), *records)}
    write_results(file, [merged[key] for key in sorted(merged)])


if __name__ == "__main__":
    os.environ.setdefault("FEDKD_CACHE", str((OUTPUT / "cache").resolve()))  # keeps embeddings
    raise SystemExit(main())
