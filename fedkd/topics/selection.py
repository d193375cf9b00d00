"""Measures by which settings of topic models are chosen: of finished students, without labels."""

from __future__ import annotations

from collections.abc import Collection

from fedkd._utils.files import read_json
from fedkd.report.metrics import Metric
from fedkd.report.results import read_result
from fedkd.run_directory import RunDirectory
from fedkd.scenario.config import Scenario
from fedkd.topics.metrics.evaluation import evaluate_topics
from fedkd.topics.report.summary import TOPIC_METRIC_SPECS


def selection_metrics() -> dict[str, Metric]:
    """Return what a finished seed can be measured by, the best to choose by first.

    ``transfer/…`` counts words in public documents alone; ``test/…`` is what reports show, which
    reads held-out documents too.
    """
    transfer = {f"transfer/{name}": TOPIC_METRIC_SPECS[name] for name in ("npmi", "diversity")}
    return transfer | {f"test/{name}": measure for name, measure in TOPIC_METRIC_SPECS.items()}


def evaluate_students(
    scenario: Scenario, seed: int, names: Collection[str]
) -> dict[str, dict[str, float]]:
    """Return measures of a finished seed by student, in the order of the scenario's methods.

    Args:
        scenario: that was run.
        seed: of the run.
        names: some of :func:`selection_metrics`.
    """
    folder = RunDirectory(scenario.folder(seed))
    result = read_result(folder)
    measured: dict[str, dict[str, float | None]] = {key: {} for key in result.hashes["student"]}
    if any(name.startswith("test/") for name in names):
        for key, values in measured.items():
            values.update(
                {f"test/{name}": result.methods[key].get(name) for name in TOPIC_METRIC_SPECS}
            )
    if any(name.startswith("transfer/") for name in names):
        documents = folder.public_texts("transfer")
        topics = read_json(folder.root / "topics.json")["topics"]
        for key, values in measured.items():
            measures = evaluate_topics(documents, topics[key])
            values.update(zip(("transfer/npmi", "transfer/diversity"), measures, strict=True))
    return {
        key: {name: value for name, value in values.items() if name in names and value is not None}
        for key, values in measured.items()
    }
