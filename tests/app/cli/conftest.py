"""Fixtures for the tests of commands."""

from __future__ import annotations

from functools import cache

import pytest

from fedkd.app.cli import schema
from tests.app.report.conftest import five_seeds

__all__ = ["five_seeds"]


@pytest.fixture(scope="module")
def cached_json_schema():
    """Build the scenario's JSON Schema once, since every call of ``init`` writes the same one."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(schema, "json_schema", cache(schema.json_schema))
        yield
