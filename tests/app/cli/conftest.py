"""Fixtures for the tests of commands."""

from tests.app.report.conftest import five_seeds

__all__ = ["five_seeds"]
