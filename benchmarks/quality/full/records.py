"""The stored results of the benchmark.

A record has its ``case``, ``run``, ``seed`` and ``cpu_seconds``, and under ``models`` the test
metrics of each model that the run trained. With real sites, these include the metrics of each of
the ``sites``. A federated run also has the bytes that all clients sent ``up`` and got ``down``, and
a tuned one has the selected ``hyperparameters`` and the validation scores of its ``trials``.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.evidence import Record, read_results
from fedkd._utils.arrays import FloatArray, Int64Array
from fedkd.metrics.risk import positive_class
from fedkd.metrics.scores import score_by_client

RESULTS = Path(__file__).parents[2] / "results" / "full.json"
METRICS = ("accuracy", "macro_f1", "nll", "ece", "brier", "auroc", "predicted_observed")
SITE_METRICS = ("accuracy", "brier")


def select_metrics(scores: Mapping[str, Any], *, by_site: bool) -> Record:
    """Round the stored metrics in a result of :func:`fedkd.metrics.scores.score_by_client`."""
    metrics = {name: round(scores[name], 5) for name in METRICS if scores.get(name) is not None}
    if by_site:
        metrics["sites"] = {
            site: {name: round(values[name], 5) for name in SITE_METRICS}
            for site, values in scores["clients"].items()
        }
    return metrics


def score(probs: FloatArray, y_true: Int64Array, owner: Int64Array, sites: list[str]) -> Record:
    """Return the stored metrics of test predictions.

    Args:
        probs: Class probabilities, shape (num_samples, num_classes).
        y_true: True labels, shape (num_samples,).
        owner: Index of each sample's client, shape (num_samples,).
        sites: Names of the clients, or none if they are not real sites.
    """
    cost = 1 - np.eye(probs.shape[1])
    positive = positive_class(np.bincount(y_true, minlength=2))
    scores = score_by_client(
        probs.astype(np.float64),
        y_true,
        owner,
        sites,
        cost=cost,
        coordinates=None,
        positive=positive,
    )
    return select_metrics(scores, by_site=bool(sites))


class Results:
    """Stored records, looked up by case and run."""

    def __init__(self, file: Path = RESULTS) -> None:
        self.records = read_results(file)

    def by_seed(self, case: str, run: str, *path: str) -> dict[int, Any]:
        """Return a nested field, such as ``"models", "knot", "ece"``, of the seeds that have it."""
        values = {}
        for record in self.records:
            if (record["case"], record["run"]) == (case, run):
                value = record
                for name in path:
                    value = None if value is None else value.get(name)
                if value is not None:
                    values[record["seed"]] = value
        return values
