"""Run folders: one process at a time works in each."""

from __future__ import annotations

import os

import pytest

from fedkd.errors import EngineError
from fedkd.experiment.runner import run_scenario
from fedkd.run_directory import lock_run_directory
from tests.system.small import small


def test_a_second_run_in_one_folder_is_told_who_works_there(tmp_path):
    scenario = small(tmp_path)
    with lock_run_directory(scenario.folder()):
        with pytest.raises(EngineError, match=f"there is process {os.getpid()}: "):
            run_scenario(scenario)
        assert not scenario.folder().exists()
    with lock_run_directory(scenario.folder()):
        pass
