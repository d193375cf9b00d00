"""Measures by which settings of topic models are chosen: of finished students, without labels."""

from __future__ import annotations

from collections.abc import Collection

from fedkd.files import read_json
from fedkd.report.measures import Measure
from fedkd.report.results import read_result
from fedkd.run_folder import RunFolder
from fedkd.scenario.tables import Scenario
from fedkd.topics.metrics.evaluation import measure_topics
from fedkd.topics.report.summary import MEASURES


def selection_measures() -> dict[str, Measure]:
    """Return what a finished seed can be measured by, the best to choose by first.

    ``transfer/…`` counts words in public documents alone; ``test/…`` is what reports show, which
    reads held-out documents too.
    """
    transfer = {f"transfer/{name}": MEASURES[name] for name in ("npmi", "diversity")}
    return transfer | {f"test/{name}": measure for name, measure in MEASURES.items()}


def measure_students(
    scenario: Scenario, seed: int, names: Collection[str]
) -> dict[str, dict[str, float]]:
    """Return measures of a finished seed by student, in the order of the scenario's methods.

    Args:
        scenario: that was run.
        seed: of the run.
        names: some of :func:`selection_measures`.
    """
    folder = RunFolder(scenario.folder(seed))
    result = read_result(folder)
    measured: dict[str, dict[str, float | None]] = {key: {} for key in result.hashes["student"]}
    if any(name.startswith("test/") for name in names):
        for key, values in measured.items():
            values.update({f"test/{name}": result.methods[key].get(name) for name in MEASURES})
    if any(name.startswith("transfer/") for name in names):
        documents = folder.public_texts("transfer")
        topics = read_json(folder.root / "topics.json")["topics"]
        for key, values in measured.items():
            measures = measure_topics(documents, topics[key])
            values.update(zip(("transfer/npmi", "transfer/diversity"), measures, strict=True))
    return {
        key: {name: value for name, value in values.items() if name in names and value is not None}
        for key, values in measured.items()
    }
