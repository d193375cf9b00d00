"""What the user is told of students that learned nothing."""

from __future__ import annotations

from pathlib import Path

import pytest

from fedkd.experiment.results import MAX_WARNINGS, run_warnings
from tests.system.small import run, small


@pytest.mark.parametrize(("rate", "learns"), [(1e-9, False), (0.05, True)])
def test_a_student_that_stays_as_it_began_is_named(
    tmp_path: Path, rate: float, learns: bool
) -> None:
    teacher = {"model": "bow", "epochs": 4, "learning_rate": rate}  # answers all alike, or not
    folder = run(small(tmp_path, teacher=teacher, method=[{"name": "cross-entropy"}]))
    told = [text for text in run_warnings([folder]) if "its student is untrained" in text]
    assert len(told) == (not learns)
    for number in range(2 * MAX_WARNINGS):
        folder.warn(f"client {number} is away")
    assert len(run_warnings([folder])) == MAX_WARNINGS + 1
