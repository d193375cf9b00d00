"""Run fedkd's defaults on tables, clinical sites and texts, and compare with stored runs.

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
from benchmarks.suite.cases import CASES, DEFAULT_CASES, OWN_MODEL_CASES, data_dir
from benchmarks.suite.report import Scores, by_case, format_report, regressions
from benchmarks.suite.scores import score_alone, score_fedkd, score_pooled
from fedkd.app.scenario.config import Scenario
from fedkd.cache.keys import code_hash

STORED = Path(__file__).parents[1] / "results" / "suite"
OUTPUT = Path("runs/suite")
SEEDS = (0, 1, 2)
# Small losses against each previous run could add up, so a release is a fixed second reference.
EARLIER_RUNS = ("previous", "0.4.0")


def measure(
    scorer: Callable[[Scenario], Record], epsilon: float | None, *, case: str, seed: int
) -> Record:
    """Apply ``scorer`` to the scenario of one case and seed, in a temporary directory."""
    with TemporaryDirectory() as folder:
        return scorer(CASES[case].scenario(seed, Path(folder), epsilon))


def measure_this_version(
    part: str, keys: Sequence[Record], scorer: Callable[..., Record]
) -> list[Record]:
    """Measure the ``keys`` that one part of the suite lacks for this version of the code.

    Returns:
        All of that part's records, including those of earlier calls with other keys.
    """
    file = OUTPUT / f"{code_hash()[:12]}-{part}.json"
    measure_or_exit(file, keys, scorer)
    return read_results(file)


def select(records: Sequence[Record], keys: Sequence[Record]) -> list[Record]:
    """Return the records whose ``seed`` and ``case`` are among ``keys``."""
    return [r for r in records if {"seed": r["seed"], "case": r["case"]} in keys]


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Read the command line, and replace the patterns of cases by their names."""
    stored = sorted({file.stem for file in STORED.glob("*.json")} - {"pooled", "alone"})
    parser = argparse.ArgumentParser(prog="python -m benchmarks.suite", description=__doc__)
    parser.add_argument("--cases", nargs="+", default=DEFAULT_CASES, help="such as 'gusto*'")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--epsilon", type=float, help="add DP and secure aggregation")
    parser.add_argument("--against", nargs="+", default=EARLIER_RUNS, choices=stored)
    parser.add_argument("--save", metavar="NAME", help="store this run, usually as 'previous'")
    options = parser.parse_args(arguments)
    options.cases = [c for c in CASES if any(fnmatch(c, pattern) for pattern in options.cases)]
    if not options.cases:
        parser.error(f"No case matches --cases. The cases are: {', '.join(CASES)}")
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure what is missing for this version of the code, print it and return the exit code."""
    options = parse_arguments(arguments)
    data_dir()
    keys = grid(seed=options.seeds, case=options.cases)
    scorer = partial(measure, score_fedkd, options.epsilon)
    records = select(measure_this_version(f"epsilon-{options.epsilon}", keys, scorer), keys)
    measure_or_exit(STORED / "pooled.json", keys, partial(measure, score_pooled, None))
    own_keys = [key for key in keys if key["case"] in OWN_MODEL_CASES]
    measure_or_exit(STORED / "alone.json", own_keys, partial(measure, score_alone, None))
    worse = compare(by_case(records, "student"), options.against)
    print(f"\nCases that regress (!): {len(worse)}. Results: {OUTPUT}")
    if options.save:
        store(records, STORED / f"{options.save}.json")
    return int(bool(worse))


def compare(current: Scores, against: Sequence[str]) -> set[str]:
    """Print a run beside the first of some stored runs, and return what regresses against any."""
    earlier = {name: _read(name, "student") for name in against}
    findings = [
        (case, f"{metric} is {loss:.3f} worse than in {name}")
        for case in sorted(current)
        for name, run in earlier.items()
        for metric, loss in regressions(current[case], run.get(case, {})).items()
    ]
    worse = {case for case, _ in findings}
    pooled = _read("pooled", "logistic", "boosting")
    print(format_report(current, earlier[against[0]], pooled, _read("alone", "student"), worse))
    for case, finding in findings:
        print(f"! {case}: {finding}")
    return worse


def _read(name: str, *models: str) -> Scores:
    return by_case(read_results(STORED / f"{name}.json"), *models)


def store(records: Sequence[Record], file: Path) -> None:
    """Replace the stored records of the same cases and seeds, and keep the others."""
    merged = {(r["seed"], r["case"]): r for r in (*read_results(file), *records)}
    write_results(file, [merged[key] for key in sorted(merged)])


if __name__ == "__main__":
    os.environ.setdefault("FEDKD_CACHE", str((OUTPUT / "cache").resolve()))  # keeps embeddings
    raise SystemExit(main())
