"""Metrics for hyperparameter selection of topic models."""

from __future__ import annotations

from collections.abc import Collection

from fedkd._utils.files import read_json
from fedkd.app.report.metrics import Metric
from fedkd.app.report.results import read_result
from fedkd.app.scenario.config import TopicScenario
from fedkd.app.tasks.topics.report.summary import TOPIC_METRIC_SPECS
from fedkd.federation.run_directory import RunDirectory
from fedkd.topics.metrics.evaluation import evaluate_topics


def selection_metrics(scenario: TopicScenario) -> dict[str, Metric]:
    """Return the metrics available for model selection, with the recommended one first.

    ``transfer/…`` metrics use only public documents. ``test/…`` metrics also use test documents.
    Without public documents, ``transfer/npmi`` is computed from the clients' summed responses.
    """
    transfer = {f"transfer/{name}": TOPIC_METRIC_SPECS[name] for name in ("npmi", "diversity")}
    return transfer | {f"test/{name}": metric for name, metric in TOPIC_METRIC_SPECS.items()}


def evaluate_students(
    scenario: TopicScenario, seed: int, names: Collection[str]
) -> dict[str, dict[str, float]]:
    """Compute the named selection metrics for each student of a completed seed."""
    folder = RunDirectory(scenario.folder(seed))
    result = read_result(folder)
    metrics: dict[str, dict[str, float | None]] = {key: {} for key in result.hashes["student"]}
    for key, values in metrics.items():
        values.update({f"test/{m}": result.methods[key].get(m) for m in TOPIC_METRIC_SPECS})
    if any(name.startswith("transfer/") for name in names):
        documents = folder.public_inputs("transfer")
        topics = read_json(folder.root / "topics.json")["topics"]
        for key, values in metrics.items():
            if documents:
                scores = evaluate_topics(documents, topics[key])
            else:
                scores = result.methods[key]["answer_npmi"], result.methods[key]["diversity"]
            values.update(zip(("transfer/npmi", "transfer/diversity"), scores, strict=True))
    return {
        key: {name: value for name, value in values.items() if name in names and value is not None}
        for key, values in metrics.items()
    }
