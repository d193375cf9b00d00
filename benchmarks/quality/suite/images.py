"""The results in docs/images.md: the scenario `fashion-mnist` and variants of it."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path

from benchmarks.quality.suite.comparison import SEEDS, UNCORRECTED, method
from benchmarks.quality.suite.runs import Run
from fedkd.data.catalog.recipes import load_catalog

SCENARIO = Path(__file__).parents[3] / "scenarios" / "examples" / "fashion-mnist.toml"
MIXED_TEACHERS = [
    {"clients": [0, 1, 2], "channels": [], "hidden_size": 128},
    {"clients": [3, 4, 5], "channels": [8]},
    {"clients": [6, 7], "channels": [16, 32, 32]},
]


def image_runs() -> Iterator[Run]:
    base = tomllib.loads(SCENARIO.read_text("utf-8")) | {"method": [method("knot")]}
    shards = base | {"clients": {"count": 10, "partition": {"by": "shards"}}}
    students_only = {"run": {"baselines": False}}
    for setting, scenario in {"dirichlet": base, "shards": shards}.items():
        yield from (Run("images", setting, s, ("knot",), scenario | students_only) for s in SEEDS)
        fedavg = scenario | {"baseline": [{"name": "fedavg"}]}
        yield Run("images", setting, 0, ("fedavg", "centralized"), fedavg)
    mixed = base | {"teacher": {"model": "cnn", "override": MIXED_TEACHERS}}
    yield Run("images", "mixed", 0, ("knot",), mixed | students_only)
    # The LELP paper binarizes CIFAR by the parity of the class index, and has one teacher.
    names = load_catalog()["fashion_mnist"].labels or ()
    binary = base | {
        "data": base["data"]
        | {"max_samples": 10_000, "transfer": {"from": "train", "max_samples": 1000}},
        "labels": {"rename": {name: ("even", "odd")[i % 2] for i, name in enumerate(names)}},
        "clients": {"count": 1},
        "aggregation": UNCORRECTED,
        "method": [method("kd"), method("lelp")],
    }
    yield from (Run("images", "binary", s, ("kd", "lelp"), binary | students_only) for s in SEEDS)
