"""Compare what a release stored with what is read from it now."""

import pytest


def assert_contains(actual, stored):
    """Compare nested JSON values. Later releases may add keys."""
    if isinstance(stored, dict):
        for key, value in stored.items():
            assert_contains(actual[key], value)
    elif isinstance(stored, list):
        for pair in zip(actual, stored, strict=True):
            assert_contains(*pair)
    elif isinstance(stored, float):
        assert actual == pytest.approx(stored, rel=1e-4, abs=1e-6)
    else:
        assert actual == stored
