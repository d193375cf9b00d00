"""Each case's best accepted scores, and the rule by which a run regresses against them.

Small losses against each previous run could add up unnoticed, so the reference is the best one.
A record of ``results/best.json`` has a ``case``, an ``epsilon``, a ``metric`` and its ``values``,
one per seed.
"""

import math
from collections.abc import Mapping, Sequence
from statistics import fmean, stdev

from benchmarks import evidence
from benchmarks.evidence import Record, provenance, read_results, write_results
from benchmarks.suite.cases import SEEDS

# A case regresses if it gets worse in any metric by more than both of these.
TOLERANCES = {"accuracy": 0.015, "nll": 0.02, "auroc": 0.015}
MAX_STANDARD_ERRORS = 2
FILE_NAME = "best.json"

Seeds = Mapping[int, Record]  # one case's metrics by seed
Scores = Mapping[str, Seeds]  # by case


def by_case(records: Sequence[Record]) -> dict[str, dict[int, Record]]:
    """Index the student's metrics by case and seed."""
    scores: dict[str, dict[int, Record]] = {}
    for record in records:
        scores.setdefault(record["case"], {})[record["seed"]] = record["student"]
    return scores


def read_best(epsilon: float | None) -> dict[str, dict[int, Record]]:
    """Return the best accepted scores. A case's metrics may come from different runs."""
    scores: dict[str, dict[int, Record]] = {}
    for record in read_results(evidence.RESULTS / FILE_NAME):
        if record["epsilon"] == epsilon:
            seeds = scores.setdefault(record["case"], {seed: {} for seed in SEEDS})
            for seed, value in zip(SEEDS, record["values"], strict=True):
                seeds[seed][record["metric"]] = value
    return scores


def regressions(current: Seeds, best: Seeds) -> dict[str, float]:
    """Return by how much one case got worse in each metric that regressed, with the seeds as pairs.

    One seed has no standard error, so any loss above the metric's tolerance then counts.
    """
    found = {}
    for metric, tolerance in TOLERANCES.items():
        if losses := _losses(current, best, metric):
            standard_error = stdev(losses) / math.sqrt(len(losses)) if len(losses) > 1 else 0.0
            if fmean(losses) > max(tolerance, MAX_STANDARD_ERRORS * standard_error):
                found[metric] = fmean(losses)
    return found


def accept(current: Scores, epsilon: float | None) -> None:
    """Store each metric that is new or better, and each that regressed.

    Accepting a regression makes it the reference, or the case would fail from then on. A smaller
    loss leaves the best score as it is.
    """
    file = evidence.RESULTS / FILE_NAME
    records = {(r["case"], r["epsilon"], r["metric"]): r for r in read_results(file)}
    best = read_best(epsilon)
    origin = provenance()
    # A run is accepted between releases, which a local version says.
    origin = origin | {"release": f"{origin['release']}+{origin['code']}"}
    for case, seeds in current.items():
        regressed = regressions(seeds, best.get(case, {}))
        for metric in TOLERANCES:
            losses = _losses(seeds, best.get(case, {}), metric)
            if not losses or fmean(losses) < 0 or metric in regressed:
                key = {"case": case, "epsilon": epsilon, "metric": metric}
                values = [seeds[seed][metric] for seed in SEEDS]
                records[case, epsilon, metric] = key | {"values": values} | origin
    write_results(file, list(records.values()))


def _losses(current: Seeds, best: Seeds, metric: str) -> list[float]:
    sign = -1 if metric == "nll" else 1
    seeds = sorted(current.keys() & best.keys())
    return [sign * (best[seed][metric] - current[seed][metric]) for seed in seeds]
