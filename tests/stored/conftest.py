"""Temporary copies of the stored data."""

import shutil
from functools import cache

import pytest

from tests.stored import archives


@pytest.fixture(scope="session")
def unpacked(tmp_path_factory):
    """Return the directory of a release's archive. Tests share it, and must not change it."""
    return cache(
        lambda release, part: archives.unpack(release, part, tmp_path_factory.mktemp(part))
    )


@pytest.fixture
def stored(release, unpacked, monkeypatch):
    """Return the shared directory of an archive, with all that its models need to load."""
    hub = unpacked(release, "students") / "hub"
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(hub))
    archives.register_own_code()
    return lambda part: unpacked(release, part)


@pytest.fixture
def copied(stored, tmp_path):
    """Return a copy of a directory in an archive, which the test may change."""
    return lambda part, name=".": shutil.copytree(
        stored(part) / name, tmp_path / "copy", symlinks=True
    )
