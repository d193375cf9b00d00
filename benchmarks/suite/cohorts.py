"""Run ``fedkd.fit`` on cohorts of 50 to 300 rows, beside logistic regressions.

Run ``python -m benchmarks.suite.cohorts [--cases PATTERN ...] [--seeds 0 1 2]``. The exit code is 1
if a case regresses against the stored run.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from fnmatch import fnmatch
from statistics import fmean
from typing import NamedTuple

import numpy as np
import pandas as pd
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from benchmarks.evidence import Record, grid, read_results
from benchmarks.suite.__main__ import STORED, measure_this_version, select, store
from benchmarks.suite.cases import data_dir
from benchmarks.suite.report import by_case, print_regressions
from benchmarks.suite.scores import score, score_sites_and_mean
from benchmarks.suite.shapes import Federation, fit_and_score
from benchmarks.suite.splitting import skew_owners
from fedkd._utils.arrays import Float64Array


class Cohort(NamedTuple):
    """A folder in ``$FEDKD_DATA``, the rows that its sites share, and the most columns to keep."""

    folder: str
    num_rows: int
    max_columns: int = 500
    num_sites: int = 3


COHORTS = {
    "sorlie": Cohort("shapes/sorlie", 60),
    "gravier": Cohort("shapes/gravier", 110),
    "arcene": Cohort("shapes/arcene", 120),
    "isolet-180": Cohort("shapes/isolet", 180, 300),
    "isolet-210": Cohort("shapes/isolet", 210, 300),
    "isolet-300": Cohort("shapes/isolet", 300, 300),
    "credit_g": Cohort("tables/credit_g", 150),
    "vehicle": Cohort("tables/vehicle", 150),
    "optdigits-15-sites": Cohort("tables/optdigits", 150, num_sites=15),
}
CASES = [f"{cohort}/{partition}" for cohort in COHORTS for partition in ("equal", "skew")]
RESULTS = STORED.parent / "cohorts.json"
SEEDS = tuple(range(10))  # Some test sets have only a few dozen rows.
MAX_TEST_ROWS = 2000


def split(case: str, seed: int) -> Federation:
    """Deal random rows with evenly spaced columns out to sites of one size, and test the rest."""
    name, partition = case.split("/")
    cohort = COHORTS[name]
    files = sorted((data_dir() / cohort.folder).glob("*.csv*"))
    rows = pd.concat(map(pd.read_csv, files)).astype({"label": str})
    inputs = rows.columns.drop("label")
    step = -(-len(inputs) // cohort.max_columns)
    rows = rows[[*inputs[::step], "label"]].sample(frac=1, random_state=seed).reset_index(drop=True)
    classes = pd.Index(np.unique(rows["label"][: cohort.num_rows]))
    rows["label"] = classes.get_indexer(rows["label"])
    train = rows[: cohort.num_rows]
    test = rows[cohort.num_rows :][:MAX_TEST_ROWS]
    owners = np.arange(len(train)) % cohort.num_sites
    if partition == "skew":
        owners = skew_owners(train["label"].to_numpy(), cohort.num_sites, seed)
    sites = [train[owners == site] for site in range(cohort.num_sites)]
    return Federation(sites, test[test["label"] >= 0], len(classes), ())


def regress(rows: pd.DataFrame, data: Federation) -> Float64Array:
    """Predict the test set, shape (num_test_rows, num_classes). So few rows cannot tune a model."""
    probs = np.full((len(data.test), data.num_classes), 1e-6)
    classes = np.unique(rows["label"])
    if len(classes) == 1:
        probs[:, classes] = 1
        return probs
    inputs = pd.get_dummies(rows.drop(columns="label"))
    test = pd.get_dummies(data.test).reindex(columns=inputs.columns, fill_value=0)
    model = make_pipeline(StandardScaler(), LogisticRegression(max_iter=300))
    probs[:, classes] += model.fit(inputs, rows["label"]).predict_proba(test)
    return probs


def score_case(case: str, seed: int) -> Record:
    """Score the student of ``fit``, and regressions of each site's rows and of the pooled ones."""
    data = split(case, seed)
    y_true = data.test["label"].to_numpy()
    own = [regress(site, data) for site in data.sites]
    controls = score_sites_and_mean(own, list(map(len, data.sites)), y_true)
    controls["pooled"] = score(regress(pd.concat(data.sites), data), y_true)
    return fit_and_score(data, seed) | controls


def print_means(records: Sequence[Record]) -> None:
    """Print each case's mean accuracy and log loss, for the student and two controls."""
    models = ("alone", "student", "pooled")
    print(f"{'':26}seeds", *(f"{model:>14}" for model in models))
    for case in CASES:
        if own := [record for record in records if record["case"] == case]:
            means = [[fmean(r[m][key] for r in own) for key in ("accuracy", "nll")] for m in models]
            print(f"{case:26}{len(own):5}", *(f"{a:6.3f} / {nll:5.3f}" for a, nll in means))


def main() -> int:
    """Measure what is missing for this version of the code, print it and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", default=CASES, help="patterns such as '*/skew'")
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--save", action="store_true", help="replace the stored run")
    options = parser.parse_args()
    cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    keys = grid(seed=options.seeds, case=cases)
    records = select(measure_this_version("cohorts", keys, score_case), keys)
    print_means(records)
    stored = {"stored run": by_case(read_results(RESULTS), "student")}
    num_findings = print_regressions(by_case(records, "student"), stored)
    if options.save:
        store(records, RESULTS)
    return int(bool(num_findings))


if __name__ == "__main__":
    raise SystemExit(main())
