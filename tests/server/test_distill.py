"""Tests for warnings raised during distillation."""

from pathlib import Path

import pytest

from fedkd.app.run.run_result import run_warnings
from fedkd.federation.run_directory import RunDirectory
from fedkd.results.seed_warnings import MAX_WARNINGS, first_warnings
from tests.end_to_end.small import run, small
from tests.errors import codes


@pytest.mark.parametrize(("learning_rate", "learns"), [(1e-9, False), (0.05, True)])
@pytest.mark.slow
def test_untrained_student_triggers_warning(
    tmp_path: Path, learning_rate: float, learns: bool
) -> None:
    # With a tiny learning rate, the teachers' predictions carry no information.
    teacher = {"model": "bow", "epochs": 4, "learning_rate": learning_rate}
    method = {"name": "cross-entropy", "aggregation": {"instance_weights": "none"}}
    folder = run(small(tmp_path, teacher=teacher, method=[method], algorithm={"name": "one-shot"}))
    assert codes(run_warnings([folder])).count("student_untrained") == (not learns)


def test_run_keeps_all_warnings_but_prints_the_first(tmp_path: Path) -> None:
    folder = RunDirectory(tmp_path)
    for index in range(2 * MAX_WARNINGS):
        folder.warn(f"Client {index} is offline.")
    warnings = run_warnings([folder])
    assert (len(warnings), len(first_warnings(warnings))) == (2 * MAX_WARNINGS, MAX_WARNINGS + 1)
