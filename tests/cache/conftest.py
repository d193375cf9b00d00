"""Enable the stage cache, which all other tests run without."""

import pytest


@pytest.fixture(autouse=True)
def default_cache(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    """Cache in each test's own output directory."""
    monkeypatch.delenv("FEDKD_CACHE")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path_factory.mktemp("user")))


@pytest.fixture(scope="session")
def tiny_bert(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Return the directory of a randomly initialized BERT."""
    from tests.tiny_bert import write_tiny_bert  # imports Transformers

    return write_tiny_bert(tmp_path_factory.mktemp("tiny-bert"), ["a lovely box", "zagq zbhq"])
