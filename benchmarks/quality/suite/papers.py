"""Small replications of the claims of the KNOT, LELP and topic distillation papers."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.quality.suite.comparison import MINILM, SEEDS, UNCORRECTED, method
from benchmarks.quality.suite.runs import Run
from fedkd.app.tasks.topics.report.summary import BEST_TEACHERS
from fedkd.metrics.sharpness import CONTROL_PREFIX

SCENARIOS = Path(__file__).parents[3] / "scenarios"
CONTROL = f"{CONTROL_PREFIX}knot"
FINE_TUNED = MINILM | {"model": "transformer", "epochs": 2, "learning_rate": 1e-4, "max_length": 32}
LEISURE = ("travel", "kitchen_and_dining", "home", "small_talk", "auto_and_commute")
BUSINESS = ("banking", "credit_cards", "meta", "utility", "work")


def paper_runs() -> Iterator[Run]:
    yield from _knot_runs()
    yield from _lelp_runs()
    yield from _topic_runs()


def _load(name: str) -> dict[str, Any]:
    return tomllib.loads((SCENARIOS / f"{name}.toml").read_text("utf-8"))


def _runs(experiment: str, setting: str, scenario: dict[str, Any], *rows: str) -> Iterator[Run]:
    """Yield each seed's run, which records the students and any further ``rows``."""
    methods = (*(table["display_name"] for table in scenario["method"]), *rows)
    seeds = SEEDS[:1] if setting == "fine-tuned" else SEEDS  # minutes per seed on a CPU
    return (Run(experiment, setting, seed, methods, scenario) for seed in seeds)


def _small(
    source: str, model: dict[str, Any], num_private: int, num_transfer: int
) -> dict[str, Any]:
    """Return a scenario with one teacher and no corrections of its predictions."""
    transfer = {"from": "train", "max_samples": num_transfer}
    return {
        "data": {"source": source, "max_samples": num_private + num_transfer, "transfer": transfer},
        "clients": {"count": 1},
        "teacher": model,
        "student": model,
        "aggregation": UNCORRECTED,
        "run": {"baselines": False},
    }


def _knot_runs() -> Iterator[Run]:
    common = {
        "method": [method("knot", objective="sum"), method("cross-entropy")],
        "aggregation": UNCORRECTED,
        "run": {"baselines": False},
    }
    for task in ("sentiment", "emotion", "nli"):
        yield from _runs("knot-paper", task, _load(f"papers/knot-paper-{task}") | common, CONTROL)
    scenario = _small("sst5", FINE_TUNED, 1200, 500) | common | {"clients": {"count": 2}}
    names = ("very negative", "negative", "neutral", "positive", "very positive")
    scenario["labels"] = {"geometry": "ordinal", "values": {n: i for i, n in enumerate(names)}}
    yield from _runs("knot-paper", "fine-tuned", scenario, CONTROL)


def _lelp_runs() -> Iterator[Run]:
    head = MINILM | {"hidden_size": 64, "epochs": 100}  # 20 epochs are few steps on so little data
    methods = [method("kd"), method("lelp"), method("lelp", "joint", objective="joint", beta=1.0)]
    yield from _runs(
        "lelp-paper", "sentiment", _small("sst2", head, 3000, 500) | {"method": methods}
    )
    scenario = _small("clinc150", head, 3000, 300) | {"method": methods}
    scenario["data"]["label_column"] = "domain"
    classes = dict.fromkeys(LEISURE, "leisure") | dict.fromkeys(BUSINESS, "business")
    yield from _runs("lelp-paper", "subclasses", scenario | {"labels": {"rename": classes}})
    # Tuning would fine-tune each student several times, so both get the same temperature.
    untuned = [
        method("kd", temperature=4.0),
        method("lelp", objective="decoupled", temperature=4.0, splitter="pca"),
    ]
    scenario = _small("sst2", FINE_TUNED, 1500, 500) | {"method": untuned}
    yield from _runs("lelp-paper", "fine-tuned", scenario)


def _topic_runs() -> Iterator[Run]:
    no_teacher = method("topics", "no-teacher", alpha=0.0)
    scenario = _load("studies/topics-federated-m10")
    scenario["topics"]["baselines"] = ["lda"]
    uniform = method("topics", "uniform", control="uniform")
    scenario["method"] = [method("topics"), no_teacher, uniform]
    yield from _runs("topics", "federated", scenario, BEST_TEACHERS, "lda")
    scenario = _load("papers/topics-m10")
    scenario["topics"]["baselines"] = []
    scenario["topics"]["teacher"]["arch"] = "collapsed"
    scenario["method"] = [scenario["method"][0] | method("topics"), no_teacher]
    yield from _runs("topics", "one-teacher", scenario, BEST_TEACHERS)
