"""Find the test samples of a simulation that its parent, or an ancestor of that, has trained on.

They would flatter the parent when the two students are compared. A run keeps hashes of its
ancestors' training samples beside its simulated clients, and hands them on to its own children.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import numpy as np

from fedkd._utils.files import read_json_or_none, write_arrays, write_json
from fedkd.app.prepare.parent import SavedParent
from fedkd.data.samples import Samples
from fedkd.data.types.spec import InputSpec
from fedkd.data.types.storage import fingerprint, load_dataset
from fedkd.federation.run_directory import RunDirectory
from fedkd.students.parent.columns import conform

_FILE = "ancestors.json"  # in the directory of the simulated clients, which is private


def record_overlap(parent: SavedParent, tests: Sequence[Samples], run: RunDirectory) -> None:
    """Mark the samples of ``tests`` that an earlier student has seen, if that can be known."""
    generations = _trained_samples(parent)
    if generations is None:
        return
    write_json(run.clients / _FILE, generations)
    seen = [np.zeros(len(test), bool) for test in tests]
    for generation in generations:
        spec = InputSpec(**generation["inputs"])
        keys = {*generation["samples"], *generation["people"]}
        for test, is_seen in zip(tests, seen, strict=True):
            if spec.input_type == "image" and spec.schema != InputSpec.of(test.inputs).schema:
                return  # Images that were resized differently cannot be recognized.
            for own in (conform(test.inputs, spec).content_keys(), test.group):
                is_seen[[row for row, key in enumerate(own) if _hash(key) in keys]] = True
    write_arrays(run.parent_overlap, {"test": np.concatenate(seen)})


def _trained_samples(parent: SavedParent) -> list[dict[str, Any]] | None:
    """Describe the training set of each generation, or return None if any is unknown."""
    run = parent.run
    files = sorted(run.clients.glob("*/private.jsonl")) if run else []
    if run is None or not files:
        return None
    earlier = read_json_or_none(run.clients / _FILE) if run.parent_student.is_dir() else []
    if earlier is None:
        return None
    samples: set[str] = set()
    people: set[str] = set()
    for file in (*files, *run.server.glob("*.jsonl")):
        data = load_dataset(file)
        samples.update(map(_hash, conform(data["inputs"], parent.spec).content_keys()))
        people.update(map(_hash, data.get("group", ())))
    own = {"inputs": asdict(parent.spec), "samples": sorted(samples), "people": sorted(people)}
    return [own, *earlier]


def _hash(key: str) -> str:
    return fingerprint([key])[:16]
