"""Fixtures shared with the model tests."""

from tests.models.conftest import tiny_bert

__all__ = ["tiny_bert"]
