"""The comparison of all methods on the same datasets, partitions and models."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from typing import Any

from benchmarks.quality.suite.runs import Run

SEEDS = (0, 1, 2)
MINILM = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}
PARTITIONS = {"non-iid": {"by": "dirichlet", "alpha": 0.1}, "iid": {"by": "iid"}}
UNCORRECTED = {"instance_weights": "none", "prior_correction": "none"}
NUM_ROUNDS = 5
MAIN_METHODS = ("local-only", "averaging", "knot", "fedavg")


@dataclass(frozen=True)
class Dataset:
    """A dataset's ``[data]`` table, and the model of its teachers, students and baselines."""

    title: str
    data: dict[str, Any]
    model: dict[str, Any]
    reduced: bool = False  # only the non-IID runs of MAIN_METHODS, to save time


DATASETS = {
    "banking77": Dataset("Banking77", {"source": "banking77"}, MINILM),
    "clinc150": Dataset("CLINC150", {"source": "clinc150"}, MINILM, reduced=True),
    "snips": Dataset("SNIPS", {"source": "snips"}, MINILM),
    "ag_news": Dataset("AG News", {"source": "ag_news"}, MINILM),
    "sst2": Dataset("SST-2", {"source": "sst2", "max_samples": 10_000}, MINILM),
    "adult": Dataset(
        "Adult", {"source": "adult", "input_type": "table", "max_samples": 6000}, {"model": "mlp"}
    ),
    "fashion_mnist": Dataset(
        "Fashion-MNIST",
        {"source": "fashion_mnist", "max_samples": 4000},
        {"model": "cnn", "channels": [8]},
    ),
}


def method(name: str, display_name: str | None = None, **settings: Any) -> dict[str, Any]:
    """Return a ``[[method]]`` table whose result name does not depend on its settings."""
    return {"name": name, "display_name": display_name or name, **settings}


def _students(*methods: dict[str, Any], **tables: Any) -> dict[str, Any]:
    return {"method": list(methods), "run": {"baselines": False}, **tables}


def _published(*names: str) -> dict[str, Any]:
    """Configure co-distillation with the papers' unweighted mean of the clients."""
    methods = (method(name, weights="uniform", calibration="none") for name in names)
    return _students(*methods, aggregation=UNCORRECTED, rounds={"count": NUM_ROUNDS})


# Methods share a run only if they exchange the same messages, so that each has its own traffic.
GROUPS = (
    _students(method("knot"), method("cross-entropy"), method("feddf", "feddf/open-set")),
    _students(
        method("cross-entropy", "averaging", weights="uniform", calibration="none"),
        method("cross-entropy", "cross-entropy/size"),
        method("knot", "knot/paper", objective="sum"),
        method(
            "cross-entropy",
            "cross-entropy/prior",
            aggregation={"prior_correction": "mean-prediction"},
        ),
        aggregation=UNCORRECTED,
    ),
    _students(method("lelp")),
    _published("feddf", "fedmd"),  # both send the mean logits back to the clients
    _published("ds-fl"),
    {"baseline": [{"name": "local-only"}, {"name": "centralized"}]},
    {"baseline": [{"name": "fedavg"}]},
    {"baseline": [{"name": "fedprox"}]},
)


def comparison_runs() -> Iterator[Run]:
    for (name, dataset), partition, seed, group in product(
        DATASETS.items(), PARTITIONS, SEEDS, GROUPS
    ):
        scenario = {
            "data": {"transfer": {"from": "train", "max_samples": 1500}} | dataset.data,
            "clients": {"count": 10, "partition": PARTITIONS[partition]},
            "teacher": dataset.model,
            "student": dataset.model,
            "method": [method("knot")],
        }
        tables = group.get("baseline") or group["method"]
        methods = tuple(table.get("display_name", table["name"]) for table in tables)
        if dataset.reduced and (partition == "iid" or methods[0] not in MAIN_METHODS):
            continue
        tuned_on = None
        if methods[0] in ("fedavg", "fedprox"):  # The best rate varies between non-IID partitions.
            tuned_on = SEEDS[0] if partition == "iid" else seed
        yield Run(name, partition, seed, methods, scenario | group, tuned_on)
