"""Enable the stage cache, which all other tests run without."""

import pytest

from tests.models.conftest import tiny_bert  # noqa: F401  # a fixture


@pytest.fixture(autouse=True)
def default_cache(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Cache in each test's own output directory."""
    monkeypatch.delenv("FEDKD_CACHE")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("user")))
