"""Fixtures for the tests of commands."""

from __future__ import annotations

from tests.app.report.conftest import five_seeds

__all__ = ["five_seeds"]
