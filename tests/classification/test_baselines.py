"""The bounds that a simulation adds to its results."""

from __future__ import annotations

from pathlib import Path

from fedkd._utils.files import write_rows
from fedkd.classification.baselines import pool_private_data
from fedkd.run_directory import RunDirectory


def test_the_pooled_student_learns_no_text_that_it_is_measured_on(tmp_path: Path) -> None:
    folder = RunDirectory(tmp_path)
    write_rows(folder.client(0) / "private.jsonl", {"text": ["b", "Same  text"], "label": [1, 0]})
    write_rows(folder.client(1) / "private.jsonl", {"text": ["a", "b"], "label": [2, 0]})
    write_rows(folder.public / "test.jsonl", {"text": ["same text", "c"]})
    pooled = pool_private_data(folder, 2)
    assert list(pooled.text) == ["a", "b", "b"]
    assert pooled.label.tolist() == [2, 0, 1]
