"""Shared synthetic and stored run directories."""

from pathlib import Path

import pytest

from tests.app.report.fake_run import write_fake_run
from tests.app.report.stored_run import restore


@pytest.fixture(scope="session")
def five_seeds(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A configuration directory with five seeds. Tests must not modify its results."""
    return write_fake_run(tmp_path_factory.mktemp("scenario") / "0123456789ab")


@pytest.fixture
def stored_run(tmp_path: Path) -> Path:
    """A writable configuration directory with the results of a real run without DP."""
    return restore(tmp_path / "run")
