"""FLamby's Fed-Heart-Disease: its split of the four hospitals, and its published results.

Ogier du Terrail et al., NeurIPS 2022, https://arxiv.org/abs/2210.04620. Everything here follows
https://github.com/owkin/FLamby at commit edacf54d.
"""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn.model_selection import train_test_split

from benchmarks.quality.clinical_schemas import LABELS, SCHEMAS
from fedkd._utils.files import write_json

DROPPED_COLUMNS = ["slope", "ca", "thal"]
LABEL = LABELS["heart_disease"]
TRAIN_FRACTION = 0.66
SPLIT_SEED = 43
# Training and test patients, from flamby/datasets/fed_heart_disease/README.md.
SIZES = {"cleveland": (199, 104), "hungarian": (172, 89), "switzerland": (30, 16), "va": (85, 45)}
# Accuracy of logistic regression on all test patients: the mean of the five files in
# flamby/results/results_benchmark_fed_heart_disease/.
PUBLISHED = {
    "FedAvg, FedProx": 0.748,
    "Scaffold": 0.748,
    "FedAdagrad, FedYogi": 0.779,
    "FedAdam": 0.779,
    "Cyclic training": 0.785,
    "Pooled": 0.795,
}


def split_hospital(patients: pd.DataFrame) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return one hospital's training and test patients, as ``HeartDiseaseRaw`` selects them."""
    complete = patients.drop(columns=DROPPED_COLUMNS).dropna()
    counts = complete[LABEL].value_counts()
    can_stratify = len(counts) > 1 and counts.min() > 2
    train, test = train_test_split(
        np.arange(len(complete)),
        test_size=1.0 - TRAIN_FRACTION,
        train_size=TRAIN_FRACTION,
        random_state=SPLIT_SEED,
        stratify=complete[LABEL] if can_stratify else None,
    )
    return complete.iloc[np.sort(train)], complete.iloc[np.sort(test)]


def write_split(hospitals: Path, folder: Path) -> dict[str, Any]:
    """Write FLamby's split to ``folder``, and return the ``[data]`` and ``[clients]`` tables.

    Args:
        hospitals: Directory with one CSV file per hospital, with the rows in UCI's order.
        folder: Directory for the dataset and its schema.

    Raises:
        ValueError: If a hospital's split does not have the published size.
    """
    splits = []
    for name, sizes in SIZES.items():
        patients = pd.read_csv(hospitals / f"{name}.csv", na_values="?").assign(hospital=name)
        splits.append(split_hospital(patients))
        if (found := tuple(map(len, splits[-1]))) != sizes:
            raise ValueError(f"{name} has {found} training and test patients, not {sizes}.")
    dataset = folder / "flamby"
    dataset.mkdir(exist_ok=True)
    for name, parts in zip(("train", "test"), zip(*splits, strict=True), strict=True):
        pd.concat(parts).to_csv(dataset / f"{name}.csv", index=False, float_format="%g")
    fields = [field for field in SCHEMAS["heart_disease"] if field["name"] not in DROPPED_COLUMNS]
    write_json(folder / "schema.json", {"fields": fields})
    data = {
        "source": str(dataset),
        "input_type": "table",
        "schema": str(folder / "schema.json"),
        "label_column": LABEL,
        "domain_column": "hospital",
        "on_bad_cells": "repair",
    }
    return {"data": data, "clients": {"count": len(SIZES), "partition": {"by": "domain"}}}
