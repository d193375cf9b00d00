"""The stored results of the benchmark.

A record has its ``case``, ``run``, ``seed`` and ``cpu_seconds``, and the test metrics of its
``student``. A federated run also has the bytes that all clients sent ``up`` and got ``down``, and a
tuned one has the selected ``hyperparameters`` and the validation scores of its ``trials``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean

from benchmarks.evidence import Record, read_results

RESULTS = Path(__file__).parents[2] / "results" / "full.json"
# The runs that the quality suite stores.
SUITE_FILES = {
    "rounds": "0.12.0.json",
    "0.11.0": "0.11.0.json",
    "alone": "alone.json",
    "scikit-learn": "pooled.json",
}
PUBLIC_IMAGES = ("same", "foreign", "none")


def _controls(record: Record) -> Iterator[Record]:
    """Yield a record's scores of the sites' own models and of pooled training, as two runs."""
    yield record | {"run": "sites"}
    yield record | {"run": "pooled", "student": record["pooled"]}


def _other_shapes(folder: Path) -> Iterator[Record]:
    """Yield the records of other tables, texts and images, each with a ``case`` and a ``run``."""
    for name in ("shapes.json", f"texts/{SUITE_FILES['rounds']}"):
        yield from (record | {"run": "rounds"} for record in read_results(folder / name))
    for name in ("shape_controls.json", "texts/controls.json"):
        for record in read_results(folder / name):
            yield from _controls(record)
    yield from read_results(folder / "site_counts.json")
    for record in read_results(folder / "private_tables.json"):
        run = f"{record['route']}/{record['epsilon']:g}"
        student = {"accuracy": record["accuracy"], "nll": record["log_loss"]}
        yield record | {"case": f"rows/{record['table']}", "run": run, "student": student}
    for record in read_results(folder / "images.json"):
        if record["run"] in PUBLIC_IMAGES:
            yield record | {"case": f"images/{record['run']}", "run": "rounds"}
        else:  # The controls use no public images, so all cases share them.
            yield from (record | {"case": f"images/{public}"} for public in PUBLIC_IMAGES)


def _other_inputs(folder: Path) -> Iterator[Record]:
    """Yield the records of cohorts, pairs, combined students and signals, with a run per model."""
    pairs = [r for r in read_results(folder / "pairs.json") if r["model"] == "bow"]
    # Some cohorts are samples of the suite's tables, and have the same names.
    cohorts = [r | {"case": f"cohorts/{r['case']}"} for r in read_results(folder / "cohorts.json")]
    for record in (*cohorts, *pairs):
        yield record | {"run": "rounds"}
        yield from _controls(record)
    for record in read_results(folder / "texts" / "combined.json"):
        if record["sites"] in ("20", "1"):
            run = {"combined": "rounds", "alone": "sites"}.get(record["model"], record["model"])
            case = f"combined/{record['case']}"
            yield record | {"case": case, "run": run, "alone": record["student"]}
    for record in read_results(folder / "signals.json"):
        scores = {"accuracy": record["accuracy"]}
        run = "rounds" if record["route"] == "person" else record["route"]
        yield record | {"case": record["dataset"], "run": run, "student": scores}


class Results:
    """The benchmark's records, together with those of the suite in the same directory."""

    def __init__(self, file: Path = RESULTS) -> None:
        self.records = [*read_results(file), *_other_shapes(file.parent)]
        self.records += _other_inputs(file.parent)
        for run, name in SUITE_FILES.items():
            stored = read_results(file.parent / "suite" / name)
            self.records += [record | {"run": run} for record in stored]

    def of(self, case: str, run: str) -> dict[int, Record]:
        """Return the records of one case and run by seed."""
        return {r["seed"]: r for r in self.records if (r["case"], r["run"]) == (case, run)}

    def by_seed(self, cases: Sequence[str], run: str, model: str, metric: str) -> dict[int, float]:
        """Return a metric's mean over ``cases``, for each seed in which all of them have it."""
        values = []
        for case in cases:
            scores = {seed: record.get(model, {}) for seed, record in self.of(case, run).items()}
            values.append({seed: each[metric] for seed, each in scores.items() if metric in each})
        seeds = set.intersection(*map(set, values))
        return {seed: fmean(each[seed] for each in values) for seed in sorted(seeds)}
