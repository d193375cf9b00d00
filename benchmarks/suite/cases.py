"""The datasets and partitions of the quality suite. Every other setting keeps its default."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pandas as pd
from sklearn.datasets import load_digits, load_iris, load_wine
from sklearn.model_selection import train_test_split

from benchmarks.quality.clinical_schemas import LABELS, SCHEMAS
from benchmarks.quality.settings import BOW, MINILM, MLP, PARTITIONS, data_tables
from fedkd._utils.files import write_json
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.schema import draft_schema

Tables = dict[str, Any]

TABLES = (
    "banknote",
    "car",
    "credit_g",
    "hypothyroid",
    "mushroom",
    "oil_spill",
    "optdigits",
    "splice",
    "tic_tac_toe",
    "vehicle",
    "waveform",
    "wine_quality",
)
NATURAL_FEDERATIONS = (
    "chile_vote",
    "county_growth",
    "covid_clinics",
    "crash_deaths",
    "developer_pay",
    "hpc_jobs",
)
# Each one's loader, and the number of rows that its sites have together.
SMALL_FEDERATIONS = {
    "iris": (load_iris, 90),
    "wine": (load_wine, 105),
    "digits": (load_digits, 180),
}
# What a user may add to the sites' data, as further tables. Each takes a route of its own.
_FEW_PUBLIC = {"transfer": {"from": "train", "max_samples": 200}}
ADDED_DATA: dict[str, Tables] = {
    "added/public": {"data": _FEW_PUBLIC},
    "added/only-probs": {
        "data": _FEW_PUBLIC,
        "privacy": {"allow": ["predictions", "unvalidated_rounds"]},
    },
    "added/server": {"server": {"max_samples": 200}},
}
SEEDS = (0, 1, 2)
NUM_CLIENTS = 10
NUM_SMALL_FEDERATION_CLIENTS = 3
SMALL_SITE_SIZE = 200
SMALL_SITE_TEST_SIZE = 1000


@dataclass(frozen=True)
class Case:
    """One row of the suite.

    Attributes:
        group: The heading under which it is printed and averaged.
        model: The teachers and the student.
        write_data: Takes a directory and a seed, and returns the ``[data]`` and ``[clients]``
            tables of a scenario, and any others that the case needs.
    """

    group: str
    model: dict[str, Any]
    write_data: Callable[[Path, int], Tables]

    def tables(self, seed: int, folder: Path) -> Tables:
        """Return the settings of one seed's scenario, and write its files to ``folder``."""
        return {
            "name": "suite",
            "seeds": [seed],
            "run": {"output_dir": str(folder / "runs"), "baselines": False},
            "teacher": self.model,
            "student": self.model,
            "method": [{"name": "knot"}],
            **self.write_data(folder, seed),
        }

    def scenario(self, seed: int, folder: Path, epsilon: float | None = None) -> Scenario:
        """Return the scenario of one seed, and write its files to ``folder``.

        With ``epsilon``, it has DP and secure aggregation. A table without a schema then gets a
        drafted one, as from ``fedkd init``.
        """
        values = self.tables(seed, folder)
        data = values["data"]
        if epsilon is not None:
            values["privacy"] = {"epsilon": epsilon, "secure_aggregation": True}
            values["run"]["seeded_noise"] = True
            if data.get("input_type") == "table" and "schema" not in data:
                rows = pd.read_csv(Path(data["source"], "train.csv"), dtype=str, na_filter=False)
                schema = draft_schema([rows.drop(columns="label")])
                write_json(folder / "schema.json", schema.to_dict())
                data["schema"] = str(folder / "schema.json")
        return parse_scenario(values)


def data_dir() -> Path:
    """Return the directory of the datasets, or exit with advice."""
    if "FEDKD_DATA" not in os.environ:
        raise SystemExit("Set FEDKD_DATA to the datasets' directory. See benchmarks/README.md.")
    return Path(os.environ["FEDKD_DATA"])


def _table(name: str, partition: str, folder: Path, seed: int) -> Tables:
    data = {"source": str(data_dir() / "tables" / name), "input_type": "table"}
    return {"data": data, "clients": {"count": NUM_CLIENTS, "partition": PARTITIONS[partition]}}


def _benchmark_dataset(name: str, folder: Path, seed: int) -> Tables:
    return data_tables(name, folder)


def _small_gusto_sites(folder: Path, seed: int) -> Tables:
    """Draw a few patients of each region for training, and others for testing."""
    files = sorted((data_dir() / "gusto").glob("*.csv"))
    regions = [pd.read_csv(file).assign(region=file.stem) for file in files]
    shuffled = pd.concat(regions).sample(frac=1, random_state=seed)
    rank = shuffled.groupby("region").cumcount()
    is_train = rank < SMALL_SITE_SIZE
    is_test = ~is_train & (rank < SMALL_SITE_SIZE + SMALL_SITE_TEST_SIZE)
    dataset = folder / "gusto"
    dataset.mkdir(exist_ok=True)
    shuffled[is_train].to_csv(dataset / "train.csv", index=False)
    shuffled[is_test].to_csv(dataset / "test.csv", index=False)
    write_json(folder / "schema.json", {"fields": SCHEMAS["gusto"]})
    data = {
        "source": str(dataset),
        "input_type": "table",
        "schema": str(folder / "schema.json"),
        "label_column": LABELS["gusto"],
        "domain_column": "region",
        "on_bad_cells": "repair",
    }
    return {"data": data, "clients": {"count": len(files), "partition": {"by": "domain"}}}


def _natural_federation(name: str, folder: Path, seed: int) -> Tables:
    source = data_dir() / "sites" / name
    num_sites = pd.read_csv(source / "train.csv")["site"].nunique()
    data = {"source": str(source), "input_type": "table", "domain_column": "site"}
    return {"data": data, "clients": {"count": num_sites, "partition": {"by": "domain"}}}


def _small_federation(name: str, folder: Path, seed: int) -> Tables:
    """Draw the sites' rows from a dataset of scikit-learn, and test on all the others."""
    load, size = SMALL_FEDERATIONS[name]
    rows = load(as_frame=True).frame.rename(columns={"target": "label"})
    train, test = train_test_split(rows, train_size=size, stratify=rows["label"], random_state=seed)
    dataset = folder / name
    dataset.mkdir(exist_ok=True)
    train.to_csv(dataset / "train.csv", index=False)
    test.to_csv(dataset / "test.csv", index=False)
    clients = {"count": NUM_SMALL_FEDERATION_CLIENTS, "partition": PARTITIONS["iid"]}
    return {"data": {"source": str(dataset), "input_type": "table"}, "clients": clients}


def _with_added_data(name: str, folder: Path, seed: int) -> Tables:
    """Give five small, skewed sites with news texts some public or server data."""
    added = ADDED_DATA[name]
    data = {"source": "ag_news", "max_samples": 2500, **added.get("data", {})}
    clients = {"count": 5, "partition": {"by": "dirichlet", "alpha": 0.3}}
    return added | {"data": data, "clients": clients}


CASES = {
    "heart": Case("Sites", MLP, partial(_benchmark_dataset, "heart_disease")),
    "gusto": Case("Sites", MLP, partial(_benchmark_dataset, "gusto")),
    "gusto/200": Case("Sites", MLP, _small_gusto_sites),
    **{
        name: Case("Natural federations", MLP, partial(_natural_federation, name))
        for name in NATURAL_FEDERATIONS
    },
    **{
        name: Case("Small federations", MLP, partial(_small_federation, name))
        for name in SMALL_FEDERATIONS
    },
    **{f"{n}/iid": Case("Tables, IID", MLP, partial(_table, n, "iid")) for n in TABLES},
    **{
        f"{n}/skew": Case("Tables, Dirichlet(0.1)", MLP, partial(_table, n, "non-iid"))
        for n in TABLES
    },
    "banking77/minilm": Case("Texts", MINILM, partial(_benchmark_dataset, "banking77")),
    "clinc150/minilm": Case("Texts", MINILM, partial(_benchmark_dataset, "clinc150")),
    "banking77/bow": Case("Texts", BOW, partial(_benchmark_dataset, "banking77")),
    "ag_news/bow": Case("Texts", BOW, partial(_benchmark_dataset, "ag_news")),
    "amazon/bow": Case("Texts", BOW, partial(_benchmark_dataset, "amazon_domains")),
    **{name: Case("Added data", BOW, partial(_with_added_data, name)) for name in ADDED_DATA},
}
# The IID tables say little that the skewed ones do not, so they only run on request.
DEFAULT_CASES = tuple(name for name in CASES if not name.endswith("/iid"))
