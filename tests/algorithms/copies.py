"""Renamed copies of the built-in algorithms, and a small table on which to run them."""

import inspect
import re
from collections import Counter
from pathlib import Path

from fedkd._utils.plugins import load_plugins
from fedkd.algorithms import ALGORITHMS
from fedkd.app.binding.python_inputs import merge_settings
from fedkd.app.scenario.load import parse_scenario

# `tests/topics/test_run.py` copies the others.
BUILT_IN = sorted(name for name, kind in ALGORITHMS.built_in().items() if not kind.trains_topics)
MLP = {"model": "mlp", "hidden_sizes": [8], "learning_rate": 0.02}
BRIEF = {"teacher.max_steps": 20, "student": MLP | {"max_steps": 20}, "run.baselines": False}
PUBLIC = BRIEF | {"data.transfer": {"from": "train", "max_samples": 80, "num_augmented": 0}}
SYNTHETIC = BRIEF | {"data.transfer.max_samples": 100}


def source(name: str) -> str:
    return Path(inspect.getfile(ALGORITHMS.find(name))).read_text("utf-8")


def write_copy(folder: Path, name: str, *edits: tuple[str, str]) -> dict:
    """Copy an algorithm's file with another name and any edits; return the settings that run it."""
    text, count = re.subn(r"(?m)^    name: .*$", f'    name: str = "my-{name}"', source(name))
    assert count == 1
    for old, new in edits:
        assert text.count(old) == 1
        text = text.replace(old, new)
    folder.mkdir(exist_ok=True)
    (file := folder / "copy.py").write_text(text, "utf-8")
    return {"plugins": list(load_plugins([file])), "algorithm.name": f"my-{name}"}


def settings(folder: Path) -> dict:
    return {
        "data": {"source": "generated:clusters", "max_samples": 480},
        "clients": {"count": 3, "partition": {"by": "dirichlet", "alpha": 2}},
        "teacher": MLP,
        "run": {"output_dir": str(folder / "runs")},
    }


def scenario(folder: Path, changes: dict):
    return parse_scenario(merge_settings(settings(folder), changes))


def ledger_totals(run) -> Counter:
    """Count the replies, queries and spent ε of each client and kind of release."""
    totals = Counter()
    for entry in run.records("ledger"):
        key = entry["client"], entry["kind"]
        start, stop = entry["row_range"] or (0, 0)
        totals[*key, "replies"] += 1
        totals[*key, "queries"] += stop - start
        totals[*key, "epsilon"] += entry.get("epsilon_spent") or 0
    return totals
