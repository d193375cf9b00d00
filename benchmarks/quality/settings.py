"""The datasets, partitions and models that several quality benchmarks share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

MINILM = {"model": "encoder", "name": "sentence-transformers/all-MiniLM-L6-v2"}
PARTITIONS = {"non-iid": {"by": "dirichlet", "alpha": 0.1}, "iid": {"by": "iid"}}
UNCORRECTED = {"instance_weights": "none", "prior_correction": "none"}


@dataclass(frozen=True)
class Dataset:
    """A dataset's ``[data]`` table, and the model of its teachers, students and baselines."""

    title: str
    data: dict[str, Any]
    model: dict[str, Any]


DATASETS = {
    "banking77": Dataset("Banking77", {"source": "banking77"}, MINILM),
    "clinc150": Dataset("CLINC150", {"source": "clinc150"}, MINILM),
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
