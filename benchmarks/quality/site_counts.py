"""Deal the same rows to more and more sites, for the benchmark page's figure of what that costs.

Run ``python -m benchmarks.quality.site_counts [--cases PATTERN ...] [--runs NAME ...]``, and then
``python -m benchmarks.quality.full --render``. It resumes after an interruption.
"""

from __future__ import annotations

import argparse
from fnmatch import fnmatch
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

from benchmarks.evidence import Record, find_result, grid, measure_or_exit
from benchmarks.quality.full import supervised
from benchmarks.quality.settings import BOW, MLP
from benchmarks.suite import shapes, splitting, texts
from benchmarks.suite.__main__ import SEEDS, STORED
from benchmarks.suite.cases import Case, Tables
from benchmarks.suite.scores import PooledData
from fedkd.app.baselines.fedavg import tune_learning_rate

RESULTS = STORED.parent / "site_counts.json"
TITLES = {"fielding": "A table of 1,200 rows", "marathi_news": "3,225 Marathi headlines"}
NUM_SITES = (3, 8, 20, 50)
CASES = [f"{dataset}/{num_sites}" for dataset in TITLES for num_sites in NUM_SITES]
RUNS = ("rounds", "sites", "pooled", "fedavg")
# One epoch is a single step at a small site, so FedAvg would be undertrained without a choice.
LOCAL_EPOCHS = (1, 4, 16)
FIRST_EPOCHS = 4
FIRST_RATES = (1.0, 3.0)  # The search widens this range while its edge is the best.


def split(case: str, seed: int) -> shapes.Federation:
    """Deal the rows out evenly. Only the dataset and the seed decide which rows they are."""
    dataset, count = case.split("/")
    if dataset in texts.CASES:
        data = texts.split(dataset, seed)
    else:
        data = splitting.split(f"{dataset}/equal/few", seed)
    rows = pd.concat(data.sites)
    return data._replace(sites=[rows[site :: int(count)] for site in range(int(count))])


def pool(data: shapes.Federation, seed: int, folder: Path) -> PooledData:
    """Read the sites' rows as a scenario does, for training the student's model on them."""
    source = folder / "data"
    source.mkdir()
    rows = pd.concat(site.assign(site=f"site-{index}") for index, site in enumerate(data.sites))
    rows.to_csv(source / "train.csv", index=False)
    data.test.assign(site="site-0").to_csv(source / "test.csv", index=False)
    input_type = "text" if data.texts else "table"
    tables: Tables = {
        "data": {"source": str(source), "input_type": input_type, "domain_column": "site"},
        "clients": {"count": len(data.sites), "partition": {"by": "domain"}},
    }
    case = Case("Site counts", BOW if data.texts else MLP, lambda *_: tables)
    return PooledData.of(case.scenario(seed, folder))


def tune_fedavg(data: PooledData) -> Record:
    """Select FedAvg's learning rate and then its local epochs, by its validation Brier score."""

    @cache
    def run(learning_rate: float, local_epochs: int) -> Record:
        return score_fedavg(data, {"learning_rate": learning_rate, "local_epochs": local_epochs})

    rate = tune_learning_rate(lambda rate: run(rate, FIRST_EPOCHS)["brier"], FIRST_RATES)
    return min((run(rate, epochs) for epochs in LOCAL_EPOCHS), key=lambda record: record["brier"])


def score_fedavg(data: PooledData, hyperparameters: Record) -> Record:
    """Run FedAvg once. Its validation data select the round, whose score on them is "brier"."""
    record = supervised.average_weights(data, hyperparameters)
    (brier,) = record.pop("trials").values()
    del record["accuracy_by_round"]
    return record | {"hyperparameters": hyperparameters, "brier": brier}


def measure(case: str, run: str, seed: int) -> Record:
    """Score one of ``RUNS``. Later seeds of FedAvg reuse the hyperparameters of the first."""
    data = split(case, seed)
    if run == "rounds":
        texts.warm_up()
        return shapes.fit_and_score(data, seed)
    if run == "sites":
        return texts.score_controls(data) if data.texts else shapes.score_controls(data)
    with TemporaryDirectory() as folder:
        pooled = pool(data, seed, Path(folder))
        if run == "pooled":
            return supervised.train_pooled(pooled)
        first = find_result(RESULTS, {"case": case, "run": run, "seed": SEEDS[0]})
        return score_fedavg(pooled, first["hyperparameters"]) if first else tune_fedavg(pooled)


def main() -> None:
    """Measure the missing records."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--cases", nargs="+", default=CASES, help="patterns such as 'fielding/*'")
    parser.add_argument("--runs", nargs="+", default=RUNS, choices=RUNS)
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    options = parser.parse_args()
    cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    measure_or_exit(RESULTS, grid(seed=options.seeds, case=cases, run=options.runs), measure)


if __name__ == "__main__":
    main()
