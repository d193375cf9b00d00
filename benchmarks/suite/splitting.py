"""Run ``fedkd.fit`` on the same rows at three sites and at many, to measure what splitting costs.

Run ``python -m benchmarks.suite.splitting [--cases PATTERN ...] [--seeds 0 1 2]``. It resumes after
an interruption, and several processes can share the work. The exit code is 1 if a case regresses
against the stored run that ``--against`` names.
"""

from __future__ import annotations

import argparse
from collections.abc import Mapping, Sequence
from fnmatch import fnmatch
from statistics import fmean
from typing import NamedTuple

import numpy as np
import pandas as pd

from benchmarks.evidence import Record, grid, read_results
from benchmarks.suite.__main__ import SEEDS, STORED, measure_this_version, select, store
from benchmarks.suite.cases import data_dir
from benchmarks.suite.report import by_case, print_regressions
from benchmarks.suite.shapes import DIRICHLET_ALPHA, Federation, fit_and_score
from benchmarks.suite.texts import warm_up
from fedkd._utils.arrays import Int64Array


class Table(NamedTuple):
    """A folder in ``$FEDKD_DATA``, the rows that many sites share, and the metric of its gap."""

    folder: str
    num_rows: int
    num_sites: int
    metric: str = "accuracy"
    label: str = "label"


TABLES = {
    "fielding": Table("shapes/fielding", 1200, 24),
    "gusto": Table("gusto", 1500, 20, "auroc", "day30"),
    "optdigits": Table("tables/optdigits", 900, 20),
    "vehicle": Table("tables/vehicle", 500, 20),
    "hundreds": Table("shapes/fielding", 10_000, 500),
}
SETTINGS: dict[str, Record] = {
    "masked": {"privacy.secure_aggregation": True},
    "tenth": {"algorithm.client_fraction": 0.1},
    "short": {"algorithm.rounds": 20, "algorithm.clients_per_round": 25, "teacher.max_steps": 20},
}
DEFAULT_CASES = [
    f"{table}/{partition}/{sites}"
    for table in TABLES
    if table != "hundreds"  # Each of its runs takes minutes.
    for partition in ("equal", "skew")
    for sites in ("few", "many", "masked")
]
CASES = [*DEFAULT_CASES, "hundreds/equal/tenth", "hundreds/equal/short"]
RESULTS = STORED.parent / "splitting"
NUM_FEW_SITES = 3
MAX_TEST_ROWS = 5000


def split(case: str, seed: int) -> Federation:
    """Deal random rows out to sites of one size. Only the table and the seed decide which rows."""
    name, partition, sites = case.split("/")
    table = TABLES[name]
    num_sites = NUM_FEW_SITES if sites == "few" else table.num_sites
    files = sorted((data_dir() / table.folder).glob("*.csv*"))
    rows = pd.concat(map(pd.read_csv, files)).rename(columns={table.label: "label"})
    rows = rows.sample(frac=1, random_state=seed).reset_index(drop=True)
    classes = pd.Index(np.unique(rows["label"][: table.num_rows]))
    rows["label"] = classes.get_indexer(rows["label"])
    train, rest = rows[: table.num_rows], rows[table.num_rows :]
    owners = np.arange(len(train)) % num_sites
    if partition == "skew":
        owners = skew_owners(pd.factorize(train["label"])[0], num_sites, seed)
    test = rest[rest["label"] >= 0][-MAX_TEST_ROWS:]
    return Federation([train[owners == site] for site in range(num_sites)], test, len(classes), ())


def skew_owners(labels: Int64Array, num_sites: int, seed: int) -> Int64Array:
    """Let the sites take turns to draw a row, each by its own Dirichlet mix of classes.

    The sites keep one size, so that the cost of skew is not confused with that of tiny sites.

    Args:
        labels: The class of each row, shape (num_rows,).
        num_sites: The number of sites.
        seed: Seed for the mixes and the draws.

    Returns:
        The site of each row, shape (num_rows,).
    """
    rng = np.random.default_rng(seed)
    mixes = rng.dirichlet(np.full(labels.max() + 1, DIRICHLET_ALPHA), num_sites)
    mixes += 1e-9  # The last rows must go somewhere, whatever their class.
    owners = np.full(len(labels), -1, np.int64)
    for turn in range(len(labels)):
        site = turn % num_sites
        weights = (owners < 0) * mixes[site, labels]
        owners[rng.choice(len(labels), p=weights / weights.sum())] = site
    return owners


def score_student(case: str, seed: int) -> Record:
    """Score the student of ``fit`` with the case's settings, and record what it cost."""
    warm_up()
    *_, sites = case.split("/")
    return fit_and_score(split(case, seed), seed, settings=SETTINGS.get(sites))


def gap(records: Sequence[Record], run: Sequence[Record]) -> float | None:
    """Return one case's mean change from three sites, or None if ``run`` lacks a seed of those."""
    name, partition, sites = records[0]["case"].split("/")
    few = by_case(run, "student").get(f"{name}/{partition}/few", {})
    if sites == "few" or any(record["seed"] not in few for record in records):
        return None
    metric = TABLES[name].metric
    return fmean(record["student"][metric] - few[record["seed"]][metric] for record in records)


def format_row(name: str, records: Sequence[Record], run: Sequence[Record]) -> str:
    """Format the means of one case over some seeds, and its gap within ``run``."""
    cells = f"{name:23}{len(records):5}"
    for metric, width in {"accuracy": 9, "nll": 7, "auroc": 7, "ece": 7}.items():
        cells += f"{fmean(record['student'][metric] for record in records):{width}.3f}"
    change = gap(records, run)
    cells += " " * 8 if change is None else f"{change:+8.3f}"
    for cost in ("num_rounds", "fit_seconds"):
        cells += f"{fmean(record[cost] for record in records):7.1f}"
    return cells


def compare(
    records: Sequence[Record], run: Sequence[Record], stored: Mapping[str, Sequence[Record]]
) -> None:
    """Print the means of ``records``, which are part of ``run``, beside those of stored runs."""
    print(f"{'':23}seeds accuracy    NLL  AUROC    ECE     gap rounds  CPU s")
    for case in CASES:
        seeds = {record["seed"] for record in records if record["case"] == case}
        for name, whole in {case: run, **stored}.items():
            if same := [r for r in whole if r["case"] == case and r["seed"] in seeds]:
                print(format_row(name if name == case else f"  {name}", same, whole))


def main() -> int:
    """Measure what is missing for this version of the code, print it and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", default=DEFAULT_CASES, help="such as '*/equal/*'")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    names = sorted(file.stem for file in RESULTS.glob("*.json"))
    parser.add_argument("--against", nargs="+", default=[], choices=names, help="stored runs")
    parser.add_argument("--save", metavar="NAME", help="store this run, such as '0.11.0'")
    options = parser.parse_args()
    cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    keys = grid(seed=options.seeds, case=cases)
    run = measure_this_version("splitting", keys, score_student)
    records = select(run, keys)
    stored = {name: read_results(RESULTS / f"{name}.json") for name in options.against}
    if options.save:
        store(records, RESULTS / f"{options.save}.json")

    compare(records, run, stored)
    references = {name: by_case(earlier, "student") for name, earlier in stored.items()}
    return int(bool(print_regressions(by_case(records, "student"), references)))


if __name__ == "__main__":
    raise SystemExit(main())
