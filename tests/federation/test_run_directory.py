"""Locking of run directories."""

from __future__ import annotations

import os

from fedkd.app.run.runner import run_scenario
from fedkd.errors import EngineError
from fedkd.federation.run_directory import lock_run_directory
from tests.end_to_end.small import small
from tests.errors import raises


def test_locked_run_directory_rejects_a_second_run(tmp_path):
    scenario = small(tmp_path)
    with lock_run_directory(scenario.folder()):
        with raises(EngineError, code="run_locked", mentions=str(os.getpid())):
            run_scenario(scenario)
        assert not scenario.folder().exists()
    with lock_run_directory(scenario.folder()):
        pass
