"""Fixtures for tests of what ``fedkd.fit`` infers."""

import pytest

import fedkd


class NotRunError(Exception):
    """Stops ``fit`` before it trains."""


@pytest.fixture
def dry_fit(tmp_path, monkeypatch):
    """Return a ``fit`` that gives its scenario and the warnings of inference, without a run."""
    monkeypatch.chdir(tmp_path)

    def stop(scenario, notices, *_, **__):
        raise NotRunError(scenario, notices)

    def fit(*arguments, **options):
        with pytest.raises(NotRunError) as stopped:
            fedkd.fit(*arguments, **options)
        return stopped.value.args

    monkeypatch.setattr("fedkd.app.api.fit._run", stop)
    return fit
