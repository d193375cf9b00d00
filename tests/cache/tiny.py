"""Tiny scenarios on local files, and a comparison of everything that a run produces."""

from collections import Counter
from copy import deepcopy
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

from fedkd._utils.files import read_json
from fedkd.app.run.task_type import get_task
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import parse_scenario, resolve_plugins, set_value
from fedkd.cache.stages import read_stamps
from fedkd.federation.privacy.ledger_comparison import check_ledgers_match, compare_ledgers
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import run

VALIDATED_SIZE = 300  # rows of data; with fewer, `tiny` asks for one-shot runs, which are faster
MODEL = {"model": "bow", "epochs": 2, "num_features": 256}
TOPIC_MODEL = {"num_topics": 3, "hidden_sizes": [4], "epochs": 1}
TOPICS = {
    "topics": {"teacher": TOPIC_MODEL, "student": dict(TOPIC_MODEL)},
    "data.transfer.from": "train",
    "topics.vocabulary.max_size": 60,
    "method": [{"name": "topics"}],
    "data.transfer.num_augmented": None,
    "teacher": None,
    "student": None,
}
PATE = {
    "run.seeded_noise": True,
    "data.transfer.from": "train",
    "privacy": {"epsilon": 500.0, "mechanism": {"name": "pate", "num_teachers": 2}},
}


def write_data(file: Path, seed: int = 0, size: int = 150) -> str:
    rng, rows = np.random.default_rng(seed), np.arange(size)
    words = np.array([f"z{a}{b}q" for a in "abcdef" for b in "ghijklmn"])
    text, other = (
        [" ".join(words[rng.integers(0, 28, 9) + 10 * (row % 3)]) for row in rows] for _ in range(2)
    )
    label, site = np.array(list("abc"))[rows % 3], np.array(list("xyz"))[rows // 3 % 3]
    columns = {"text": text, "other": other, "label": label, "site": site}
    pd.DataFrame(columns).to_csv(file)
    return str(file)


def tiny(folder: Path, *changes: dict[str, Any], public: bool = False) -> Scenario:
    """Return a three-client scenario with its data in ``folder``. Changes have dotted keys.

    The transfer set is the default, a synthetic one, unless ``public`` asks for real samples.
    """
    origin = {"from": "train", "num_augmented": 0} if public else {}
    if not (data := folder / "data.csv").exists():
        write_data(data)
    values = {
        "name": "tiny",
        "data": {"source": str(data), "transfer": origin | {"max_samples": 30}},
        "clients": {"count": 3},
        "teacher": dict(MODEL),
        "student": dict(MODEL),
        "method": [{"name": "cross-entropy"}],
        "run": {"output_dir": str(folder / "runs")},
    }
    for key, value in (item for change in deepcopy(changes) for item in change.items()):
        set_value(values, key, value)
    resolve_plugins(values, import_plugins=True)
    scenario = parse_scenario(deepcopy(values))
    is_short = len(data.read_bytes().splitlines()) < VALIDATED_SIZE
    if is_short and "algorithm" not in values and _has_default_rounds(scenario):
        return parse_scenario(values | {"algorithm": {"name": "one-shot"}})
    return scenario


def _has_default_rounds(scenario: Scenario) -> bool:
    if not isinstance(scenario, Scenario):
        return False
    return scenario.plan.algorithm.validates_student and not scenario.plan.skips_validation


def complete(scenario: Scenario) -> RunDirectory:
    """Run the first seed with its baselines, but without the report."""
    folder = run(scenario)
    if scenario.run.has_baselines:
        get_task(scenario).add_baselines(scenario, scenario.seeds[0], folder)
    return folder


def outcome(folder: RunDirectory) -> dict[str, Any]:
    """Return a run's results and its verified ledger, without times."""
    check_ledgers_match(compare_ledgers(folder.root))
    result = {k: v for k, v in read_json(folder.result).items() if "seconds" not in k}
    fields = ("client", "request", "sha256", "mechanism", "epsilon_spent")
    if (folder.transfer_predictions / "sum").exists():  # masks are random
        fields = ("client", "mechanism", "epsilon_spent")
    result["ledger"] = [[entry.get(name) for name in fields] for entry in folder.records("ledger")]
    return result | {"history": list(folder.records("metrics"))}


def computed(folder: Path) -> Counter[str]:
    """Count the stages below ``folder`` that did not come from the cache."""
    return Counter(stamp["stage"] for stamp in read_stamps(folder) if "reused" not in stamp)
