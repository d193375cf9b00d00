"""What it costs to deal the same rows to many sites instead of three."""

import math
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory

import pandas as pd

from benchmarks.baselines import supervised
from benchmarks.baselines.alone import score_baselines
from benchmarks.evidence import Record, grid
from benchmarks.experiment import ALONE, FEDAVG, FEDKD, POOLED_ALONE, Experiment, Row, scores_table
from benchmarks.quality.settings import BOW, MLP
from benchmarks.suite.cases import SEEDS, Case, Tables
from benchmarks.suite.federations import (
    Corpus,
    Federation,
    Shape,
    fit_and_score,
    split_corpus,
    split_table,
)
from benchmarks.suite.scores import PooledData
from fedkd.app.baselines.fedavg import tune_learning_rate
from fedkd.errors import ModelError

TITLES = {"fielding": "1,200 rows", "marathi_news": "3,225 Marathi headlines"}
ROWS = [
    Row(f"{title} at {num_sites} sites", (f"{dataset}/{num_sites}",))
    for dataset, title in TITLES.items()
    for num_sites in (3, 50)
]
# One epoch is a single step at a small site, so FedAvg would be undertrained without a choice.
LOCAL_EPOCHS = (1, 4, 16)
FIRST_EPOCHS = 4
FIRST_RATES = (1.0, 3.0)  # The search widens this range while its edge is the best.


def split(case: str, seed: int) -> Federation:
    """Deal the rows out evenly. Only the dataset and the seed decide which rows they are."""
    dataset, count = case.split("/")
    if dataset == "fielding":
        return split_table(Shape(dataset, 1200, num_sites=int(count), max_test_rows=5000), seed)
    return split_corpus(dataset, Corpus(num_sites=int(count)), seed)


def pool(data: Federation, seed: int, folder: Path) -> PooledData:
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
    return replace(PooledData.of(case.scenario(seed, folder)), positions=data.positions)


def tune_fedavg(data: PooledData) -> Record:
    """Select FedAvg's learning rate and then its local epochs, by its validation Brier score."""

    @cache
    def run(learning_rate: float, local_epochs: int) -> Record:
        hyperparameters = {"learning_rate": learning_rate, "local_epochs": local_epochs}
        try:
            return score_fedavg(data, hyperparameters)
        except ModelError:  # It has diverged.
            return {"brier": math.inf}

    rate = tune_learning_rate(lambda rate: run(rate, FIRST_EPOCHS)["brier"], FIRST_RATES)
    return min((run(rate, epochs) for epochs in LOCAL_EPOCHS), key=lambda record: record["brier"])


def score_fedavg(data: PooledData, hyperparameters: Record) -> Record:
    """Run FedAvg once. Its validation data select the round, whose score on them is "brier"."""
    record = supervised.average_weights(data, hyperparameters)
    (brier,) = record.pop("trials").values()
    del record["accuracy_by_round"]
    return record | {"hyperparameters": hyperparameters, "brier": brier}


def measure(case: str, run: str, seed: int) -> Record:
    """Score one run. Later seeds of FedAvg reuse the hyperparameters of the first."""
    data = split(case, seed)
    if run == "fedkd":
        return fit_and_score(data, seed)
    if run == "baselines":
        return score_baselines(data)
    with TemporaryDirectory() as folder:
        pooled = pool(data, seed, Path(folder))
        first = EXPERIMENT.find(case=case, run=run, seed=SEEDS[0])
        return score_fedavg(pooled, first["hyperparameters"]) if first else tune_fedavg(pooled)


EXPERIMENT = Experiment(
    "splitting",
    grid(seed=SEEDS, case=[row.cases[0] for row in ROWS], run=("fedkd", "baselines", "fedavg")),
    measure,
    {
        "splitting": partial(
            scores_table, ROWS, (ALONE, FEDKD, FEDAVG, POOLED_ALONE), with_loss=True
        )
    },
)
