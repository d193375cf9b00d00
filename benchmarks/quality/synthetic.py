"""Distillation without public data, with the defaults. See docs/evidence/synthetic.md.

These cases are measured by ``python -m benchmarks.quality.full``, which also updates that page.
The clinical cases need one CSV file per site in ``heart_disease/`` and ``gusto/`` under
``FEDKD_DATA``.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
from sklearn import datasets
from sklearn.compose import make_column_transformer
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

from benchmarks.quality.clinical_schemas import LABELS, SCHEMAS
from benchmarks.quality.full import flamby
from benchmarks.quality.full.records import Results
from benchmarks.quality.settings import DATASETS, MINILM, PARTITIONS
from fedkd._utils.arrays import Float64Array, Int64Array
from fedkd._utils.files import write_json
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario
from fedkd.data.config import DataConfig, LabelsConfig
from fedkd.data.corpus import load_corpus
from fedkd.data.federation import split_federation
from fedkd.data.types import concat_inputs

PAGE = Path(__file__).parents[2] / "docs" / "evidence" / "synthetic.md"
SEEDS = (0, 1, 2)
MLP = {"model": "mlp"}
BOOSTING = {"model": "sklearn"}
BOW = {"model": "bow"}
DINO = {"model": "backbone", "name": "facebook/dinov2-small", "image_size": 56}
SKLEARN_DATASETS = ("digits", "breast_cancer")
NUM_IMAGES = {"train": 4000, "test": 1000}
DP = {"privacy": {"epsilon": 1.0, "secure_aggregation": True}}
_TABLE = re.compile(r"(?<=<!-- results -->\n).*(?=<!-- end -->)", re.DOTALL)


@dataclass(frozen=True)
class Case:
    """One row of the table.

    Attributes:
        model: The student, and the teachers unless ``tables`` replaces them.
        target: The column to compare with and the tolerated loss, or None and the lowest score.
        num_public: Number of training samples that the run with public data treats as public.
        tables: Further tables of the scenario. Only ``data`` and ``run`` are merged by key.
    """

    title: str
    dataset: str
    model: dict[str, Any]
    target: tuple[str | None, float] | None = None
    num_public: int = 1500
    tables: dict[str, Any] = field(default_factory=dict)


CASES = {
    **{
        f"{name}/{teacher['model']}": Case(
            f"{title}, {kind} teachers", name, MLP, ("public", 0.015), size, {"teacher": teacher}
        )
        for name, title, size in (
            ("digits", "Digits", 600),
            ("breast_cancer", "Breast cancer", 190),
            ("adult", "Adult", 1500),
        )
        for kind, teacher in (("MLP", MLP), ("boosting", BOOSTING))
    },
    "heart_disease": Case("Heart disease (AUROC)", "heart_disease", MLP, ("pooled", 0.01), 306),
    "gusto": Case("GUSTO (AUROC)", "gusto", MLP, ("pooled", 0.01), 2000),
    **{
        f"{name}/minilm": Case(f"{DATASETS[name].title}, MiniLM", name, MINILM, ("public", 0.01))
        for name in ("banking77", "clinc150", "ag_news", "sst2")
    },
    "fashion_mnist": Case("Fashion-MNIST, DINOv2", "fashion_mnist", DINO, ("public", 0.02), 1000),
    "banking77/bow": Case("Banking77, bag of words", "banking77", BOW, (None, 0.82)),
    "ag_news/bow": Case("AG News, bag of words", "ag_news", BOW, (None, 0.83)),
    "gusto/dp": Case("GUSTO, ε = 1 (AUROC)", "gusto", MLP, (None, 0.815), 2000, DP),
    "banking77/dp": Case("Banking77, MiniLM, ε = 1", "banking77", MINILM, (None, 0.66), tables=DP),
}


def data_tables(dataset: str, folder: Path) -> dict[str, Any]:
    """Return the ``[data]`` and ``[clients]`` tables, writing any files that they need."""
    if dataset in SCHEMAS:
        write_json(folder / "schema.json", {"fields": SCHEMAS[dataset]})
        sites = sorted(Path(os.environ["FEDKD_DATA"], dataset).glob("*.csv"))
        data = {"source": list(map(str, sites)), "label_column": LABELS[dataset]}
        data |= {"input_type": "table", "schema": str(folder / "schema.json")}
        return {"data": data | {"on_bad_cells": "repair"}}
    if dataset == "flamby":
        return flamby.write_split(Path(os.environ["FEDKD_DATA"], "heart_disease"), folder)
    if dataset == "amazon_domains":
        data = {"source": str(Path(os.environ["FEDKD_DATA"], dataset)), "domain_column": "domain"}
        return {"data": data, "clients": {"count": 14, "partition": {"by": "domain"}}}
    clients = {"count": 10, "partition": PARTITIONS["non-iid"]}
    return {"data": _pooled_data(dataset, folder), "clients": clients}


def _pooled_data(dataset: str, folder: Path) -> dict[str, Any]:
    """Return the ``[data]`` table of a dataset without natural sites."""
    if dataset == "fashion_mnist":
        return {"source": str(_write_image_subset(folder))}
    if dataset in SKLEARN_DATASETS:
        file = folder / f"{dataset}.csv"
        getattr(datasets, f"load_{dataset}")(as_frame=True).frame.to_csv(file, index=False)
        return {"source": str(file), "input_type": "table", "label_column": "target"}
    return DATASETS[dataset].data if dataset in DATASETS else {"source": dataset}


def _write_image_subset(folder: Path) -> Path:
    """Save the first images of each split, since embedding them all takes too long on a CPU."""
    splits = load_corpus(DataConfig(source="fashion_mnist"), LabelsConfig(), 0).splits
    arrays = {}
    for name, size in NUM_IMAGES.items():
        arrays[f"x_{name}"] = splits[name].inputs[:size].to_array((28, 28, 1))
        arrays[f"y_{name}"] = splits[name].label[:size]
    np.savez(folder / "images.npz", **arrays)
    return folder / "images.npz"


def build_scenario(case: Case, seed: int, folder: Path, *, public: bool) -> Scenario:
    """Return a case's scenario, with training samples or synthetic ones as the transfer set."""
    values = data_tables(case.dataset, folder)
    transfer = (
        {"from": "train", "max_samples": case.num_public} if public else {"from": "synthetic"}
    )
    values |= {
        "name": "synthetic",
        "seeds": [seed],
        "data": values["data"] | {"transfer": transfer},
        "teacher": case.model,
        "student": case.model,
        "method": [{"name": "knot"}],
        "run": {"output_dir": str(folder / "runs"), "baselines": not public},
    }
    extended = {name: values[name] | case.tables.get(name, {}) for name in ("data", "run")}
    return parse_scenario(values | case.tables | extended)


def pooled_risks(scenario: Scenario, seed: int) -> tuple[Int64Array, Float64Array]:
    """Return the test labels and pooled logistic regression's risks, each (num_samples,)."""
    clients = split_federation(scenario.plan.data, scenario.labels, scenario.clients, seed).clients
    splits = []
    for parts in ([c.train for c in clients], [c.test for c in clients]):
        rows = concat_inputs(part.inputs for part in parts)
        cells = np.hstack([rows.numbers, rows.categories])
        splits.append((cells, np.concatenate([part.label for part in parts])))
    features = make_column_transformer(
        (
            make_pipeline(SimpleImputer(add_indicator=True), StandardScaler()),
            slice(len(rows.numeric)),
        ),
        remainder=OneHotEncoder(handle_unknown="ignore"),
    )
    train, (x_test, y_test) = splits
    model = make_pipeline(features, LogisticRegression(max_iter=1000)).fit(*train)
    return y_test, model.predict_proba(x_test)[:, 1]


def mean_scores(name: str, results: Results) -> tuple[int, dict[str, float]]:
    """Return the number of seeds that have all of a case's columns, and each column's mean.

    The score is the AUROC on clinical data, and otherwise the accuracy.
    """
    dataset = CASES[name].dataset
    is_clinical = dataset in SCHEMAS
    metric = "auroc" if is_clinical else "accuracy"
    # Pooled training has no DP, so those cases use their dataset's first case.
    plain = next(key for key, case in CASES.items() if case.dataset == dataset)
    sources = {
        "synthetic": (name, "synthetic", "knot"),
        "public": (name, "public", "knot"),
        "generator": (name, "synthetic", "statistics"),
        "pooled": (
            plain if "privacy" in CASES[name].tables else name,
            "pooled",
            "logistic" if is_clinical else "pooled",
        ),
    }
    columns = {
        column: results.by_seed(case, run, "models", model, metric)
        for column, (case, run, model) in sources.items()
    }
    seeds = set.intersection(*map(set, columns.values()))
    if not seeds:
        return 0, {}
    return len(seeds), {key: fmean(values[s] for s in seeds) for key, values in columns.items()}


def render() -> str:
    """Return the page with the means of the stored results."""
    results = Results()
    lines = [
        "| | Seeds | Synthetic | Public samples | Generator's classifier | Pooled | Target | Met |",
        "|---" * 8 + "|",
    ]
    for name, case in CASES.items():
        num_seeds, means = mean_scores(name, results)
        if not num_seeds:
            lines.append(f"| {case.title} | 0 | – | – | – | – | – | not measured |")
            continue
        reference, value = case.target
        target = value if reference is None else means[reference] - value
        scores = (f"{score:.3f}" for score in means.values())
        verdict = "yes" if means["synthetic"] >= target else "**no**"
        cells = (case.title, str(num_seeds), *scores, f"≥ {target:.3f}", verdict)
        lines.append(f"| {' | '.join(cells)} |")
    return _TABLE.sub("\n".join([*lines, ""]), PAGE.read_text(encoding="utf-8"))
