"""Enable the stage cache, which all other tests run without."""

import pytest


@pytest.fixture(autouse=True)
def default_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cache in each test's own output directory."""
    monkeypatch.delenv("FEDKD_CACHE")
