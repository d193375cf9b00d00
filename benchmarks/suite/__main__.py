"""Run fedkd's defaults, and compare each case with its best accepted scores.

It resumes after an interruption, and several processes can share the work. The exit code is 1 if a
case regresses. ``benchmarks/README.md`` lists the datasets.
"""

import argparse
import os
from collections.abc import Sequence
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import evidence
from benchmarks.evidence import Record, grid, measure_or_exit, provenance, read_results
from benchmarks.suite.best import Scores, accept, by_case, read_best, regressions
from benchmarks.suite.cases import CASES, DEFAULT_CASES, SEEDS, data_dir
from benchmarks.suite.federations import FEDERATIONS, fit_and_score
from benchmarks.suite.report import format_report
from benchmarks.suite.scores import score_fedkd

OUTPUT = Path("runs/suite")


def measure(epsilon: float | None, *, case: str, seed: int) -> Record:
    """Score the default student of one case and seed."""
    if case in FEDERATIONS:
        return fit_and_score(FEDERATIONS[case](seed), seed)
    with TemporaryDirectory() as folder:
        return score_fedkd(CASES[case].scenario(seed, Path(folder), epsilon))


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Read the command line, and replace the patterns of cases by their names."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suite", description=__doc__)
    parser.add_argument("--cases", nargs="+", default=DEFAULT_CASES, help="such as 'gusto*'")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--epsilon", type=float, help="add DP and secure aggregation")
    parser.add_argument("--accept", action="store_true", help="store the gains and regressions")
    options = parser.parse_args(arguments)
    names = [*CASES, *FEDERATIONS] if options.epsilon is None else CASES  # DP needs a schema.
    options.cases = [c for c in names if any(fnmatch(c, pattern) for pattern in options.cases)]
    if not options.cases:
        parser.error(f"No case matches --cases. The cases are: {', '.join(names)}")
    if options.accept and not set(SEEDS) <= set(options.seeds):
        parser.error("--accept needs all three seeds. Leave out --seeds.")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure what is missing for this version of the code, print it and return the exit code."""
    options = parse_arguments(arguments)
    data_dir()
    file = OUTPUT / f"{provenance()['code']}-epsilon-{options.epsilon}.json"
    keys = grid(seed=options.seeds, case=options.cases)
    measure_or_exit(file, keys, partial(measure, options.epsilon))
    records = [r for r in read_results(file) if {"seed": r["seed"], "case": r["case"]} in keys]
    worse = compare(by_case(records), options.epsilon)
    print(f"\nCases that regress (!): {len(worse)}. Results: {file}")
    if options.accept:
        accept(by_case(records), options.epsilon)
        return 0
    return int(bool(worse))


def compare(current: Scores, epsilon: float | None) -> set[str]:
    """Print a run beside the published and the best scores, and return the cases that regress."""
    best = read_best(epsilon)
    findings = [
        (case, f"{metric} is {loss:.3f} worse than its best")
        for case in sorted(current)
        for metric, loss in regressions(current[case], best.get(case, {})).items()
    ]
    worse = {case for case, _ in findings}
    print(format_report(current, _published(epsilon), best, worse))
    for case, finding in findings:
        print(f"! {case}: {finding}")
    return worse


def _published(epsilon: float | None) -> Scores:
    run = "fedkd" if epsilon is None else f"fedkd/{epsilon:g}"
    files = (evidence.RESULTS / name for name in ("comparison.json", "shapes.json"))
    return by_case([r for file in files for r in read_results(file) if r["run"] == run])


if __name__ == "__main__":
    os.environ.setdefault("FEDKD_CACHE", str((OUTPUT / "cache").resolve()))  # keeps embeddings
    raise SystemExit(main())
