"""Fixtures for runs that can be audited, without baselines or a report."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from fedkd.app.run.runner import open_engine, run_seed
from fedkd.federation.run_directory import RunDirectory
from tests.end_to_end.small import small

Run = Callable[..., RunDirectory]


def run_small(out: Path, **changes: Any) -> RunDirectory:
    """Run one seed of a small scenario, with tables replaced by keyword."""
    defaults = {"student": {"model": "bow", "epochs": 1}, "method": [{"name": "cross-entropy"}]}
    scenario = small(out, public=True, **defaults | changes)
    with open_engine(scenario) as grid_for:
        return run_seed(scenario, 0, grid_for)


@pytest.fixture
def run(tmp_path: Path) -> Run:
    """Return ``run_small`` for the test's directory."""
    return partial(run_small, tmp_path)
