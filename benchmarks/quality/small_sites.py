"""What small sites do to a table's statistics and student, and what they reveal of one patient.

    python -m benchmarks.quality.small_sites

It needs ``gusto/``, ``heart_disease/`` and ``tables/`` under ``FEDKD_DATA``.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from sklearn.metrics import roc_auc_score

from benchmarks.evidence import Record, write_results
from benchmarks.quality.statistic_attacks import Dataset, reconstruct_only_patient
from benchmarks.suite.cases import CASES
from benchmarks.suite.scores import PooledData
from fedkd import run
from fedkd.data.schema import draft_schema
from fedkd.data.types.table import TableRows
from fedkd.generators import Generator, Perturbation, TableKind
from fedkd.generators.clipping import clipping_weights

RESULTS = Path(__file__).parents[1] / "results" / "small_sites.json"
SEEDS = (0, 1, 2)
NUM_SITES = (1, 4, 16, 64)
BINARY_CASES = ("gusto", "gusto/200", "mushroom/iid")  # with at least 2,000 rows
ATTACKED_CASES = ("heart", "gusto/200", "credit_g/iid", "splice/iid", "optdigits/iid")
RISK_FACTORS = {"Killip": ("I", "II"), "dia": (0, 1), "hyp": (0, 1)}


def fit_over_sites(data: Dataset, parts: list[np.ndarray], seed: int) -> Generator:
    """Fit a generator as the server would, if each of ``parts`` were the rows of one site."""
    kind, inputs, labels = data
    keys = (Perturbation(f"{seed} {site}".encode()) for site in range(len(parts)))
    replies = [
        kind.compute(inputs[rows], labels[rows], key) for rows, key in zip(parts, keys, strict=True)
    ]
    weights = clipping_weights(kind, replies, [len(rows) for rows in parts])
    total = {name: np.tensordot(weights, [own[name] for own in replies], 1) for name in kind.shapes}
    return kind.fit(total, kind.perturbation_stddev * float(np.linalg.norm(weights)))


def load(case: str, seed: int) -> tuple[Dataset, PooledData]:
    """Return a suite case's pooled training rows with their kind, and both of its splits."""
    with TemporaryDirectory() as folder:
        data = PooledData.of(CASES[case].scenario(seed, Path(folder)))
    rows = data.train.inputs
    assert isinstance(rows, TableRows)
    schema = rows.data_schema
    if schema is None or schema.origin == "inferred":
        schema = draft_schema([rows.to_python()])
    kind = TableKind(data.num_classes, schema)
    return Dataset(kind, replace(rows, data_schema=schema), data.train.label), data


def split_over_sites(case: str, seed: int) -> Record:
    """Return the test AUROC of the generator's classifier, by the number of sites."""
    train, data = load(case, seed)
    shuffled = np.random.default_rng(seed).permutation(len(train.labels))
    scores = {}
    for count in NUM_SITES:
        generator = fit_over_sites(train, np.array_split(shuffled, count), seed)
        risks = generator.predict_proba(data.test.inputs)[:, 1]
        scores[str(count)] = round(float(roc_auc_score(data.test.label, risks)), 4)
    return {"case": case, "seed": seed, "auroc_by_sites": scores}


def risk_ratios(seed: int) -> Record:
    """Return the student's mean risk with a condition over that without, on small GUSTO sites."""
    with TemporaryDirectory() as folder:
        scenario = CASES["gusto/200"].scenario(seed, Path(folder))
        student = run(scenario).student
        patients = PooledData.of(scenario).test.inputs.to_python()
        ratios = {}
        for name, values in RISK_FACTORS.items():
            without, given = (
                student.predict_proba(patients.assign(**{name: value}))[:, 1].mean()
                for value in values
            )
            ratios[name] = round(float(given / without), 2)
    return {"case": "gusto/200", "seed": seed, "risk_ratios": ratios}


def only_patient(case: str) -> Record:
    """Return the cells gained from a site with one patient of a class, and from its exact sums."""
    data, _ = load(case, 0)
    gains = {
        name: reconstruct_only_patient(data, 100, is_perturbed=name == "default")
        for name in ("default", "exact")
    }
    return {"case": case, "columns": len(data.kind.columns), "cells_gained": gains}


def main() -> None:
    """Print and store all measurements."""
    tasks = [(split_over_sites, case, seed) for case in BINARY_CASES for seed in SEEDS]
    tasks += [(only_patient, case) for case in ATTACKED_CASES]
    tasks += [(risk_ratios, seed) for seed in SEEDS]
    results = []
    for measure, *arguments in tasks:
        results.append(measure(*arguments))
        print(*results[-1].values(), flush=True)
    write_results(RESULTS, results)


if __name__ == "__main__":
    main()
