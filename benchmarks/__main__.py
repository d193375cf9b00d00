"""Measure every table that this release of fedkd has not measured yet, and rewrite the pages.

It resumes after an interruption, and several processes can share the work.
``benchmarks/README.md`` lists the datasets.
"""

import argparse
import os
import sys
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path

from benchmarks.evidence import Record, measure_missing, provenance, read_results, write_results
from benchmarks.experiment import Experiment
from benchmarks.pages import EXPERIMENTS, update_pages
from benchmarks.suite.cases import data_dir
from fedkd._utils.progress import disable_progress


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Read the command line, and add the selected experiments and their keys as ``plan``."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument("names", nargs="*", help=f"default: {' '.join(EXPERIMENTS)}")
    parser.add_argument("--cases", nargs="+", default=["*"], help="patterns, such as 'gusto*'")
    parser.add_argument(
        "--changed-code",
        choices=("measure", "keep"),
        help="what to do with this release's records if fedkd's source has changed since",
    )
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--render", action="store_true", help="only rewrite the pages")
    only.add_argument("--list", action="store_true", help="only print what is left, and its cost")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in EXPERIMENTS]:
        parser.error(f"Unknown experiment {unknown[0]}. Choose from: {', '.join(EXPERIMENTS)}")
    options.plan = []
    for experiment in (EXPERIMENTS[name] for name in options.names or EXPERIMENTS):
        keys = [k for k in experiment.keys if any(fnmatch(k["case"], p) for p in options.cases)]
        if keys:
            options.plan.append((experiment, keys))
    if not options.plan:
        parser.error("No case matches --cases.")
    return options


def stored(experiment: Experiment, keys: Sequence[Record]) -> list[Record]:
    """Return the records of ``keys``, from any release."""
    records = read_results(experiment.file)
    return [record for record in records if any(key.items() <= record.items() for key in keys)]


def has_other_code(record: Record) -> bool:
    """Return whether other source code with this release's number measured a record."""
    now = provenance()
    return record["release"] == now["release"] and record["code"] != now["code"]


def print_costs(experiment: Experiment, keys: Sequence[Record]) -> None:
    """Print how many records this release has, and what all took when they were last measured."""
    records = stored(experiment, keys)
    release = provenance()["release"]
    num_done = sum(r["release"] == release and not has_other_code(r) for r in records)
    minutes = sum(record["cpu_seconds"] for record in records) / 60
    print(
        f"{experiment.name:12}{num_done:4} of {len(keys):3} done,{minutes:4.0f} CPU minutes in all"
    )


def measure(plan: Sequence[tuple[Experiment, list[Record]]], changed_code: str | None) -> bool:
    """Measure what is missing or stale, and return whether all of it succeeded."""
    data_dir()
    changed = [list(filter(has_other_code, stored(*selection))) for selection in plan]
    if any(changed) and changed_code is None:
        raise SystemExit(
            f"fedkd's source has changed since release {provenance()['release']} was measured. "
            "Raise its version for a new release. Otherwise, pass `--changed-code measure`, or "
            "`--changed-code keep` if the change cannot alter a score."
        )
    failed = []
    for (experiment, keys), stale in zip(plan, changed, strict=True):
        if stale and changed_code == "measure":
            kept = [r for r in read_results(experiment.file) if r not in stale]
            write_results(experiment.file, kept)
        with disable_progress():
            failed += measure_missing(experiment.file, keys, experiment.measure)
    for key in failed:
        print(f"This measurement failed: {key}", file=sys.stderr)
    return not failed


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line. The exit code is 1 if a measurement fails or a table is refused."""
    options = parse_arguments(arguments)
    if options.list:
        for experiment, keys in options.plan:
            print_costs(experiment, keys)
        return 0
    succeeded = options.render or measure(options.plan, options.changed_code)
    refused = update_pages()
    for name, reason in refused.items():
        print(f"The table `{name}` was not updated. {reason}", file=sys.stderr)
    return int(bool(refused) or not succeeded)


if __name__ == "__main__":
    os.environ.setdefault("FEDKD_CACHE", str(Path("runs/suite/cache").resolve()))  # for embeddings
    raise SystemExit(main())
