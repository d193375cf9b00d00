"""Fixtures for runs that can be audited, without baselines or a report."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from fedkd.experiment.runner import open_engine, run_seed
from fedkd.run_directory import RunDirectory
from tests.system.small import small

Run = Callable[..., RunDirectory]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Return a function that runs one seed of a small scenario, with tables replaced by keyword."""

    def run_small(**changes: Any) -> RunDirectory:
        defaults = {"student": {"model": "bow", "epochs": 1}, "method": [{"name": "cross-entropy"}]}
        scenario = small(tmp_path, **defaults | changes)
        with open_engine(scenario) as grid_for:
            return run_seed(scenario, 0, grid_for)

    return run_small
