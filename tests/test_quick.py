"""The selection of the quick tests, and the guard that keeps whole runs out of them."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from fedkd.app.engines.inline import InlineGrid
from tests import quick

ROOT = Path(__file__).parents[1]


def item(nodeid: str, *markers: str) -> SimpleNamespace:
    return SimpleNamespace(nodeid=nodeid, get_closest_marker=markers.__contains__)


def test_listed_paths_and_small_runs_exist():
    assert all((ROOT / path).exists() for path in quick.CORE)
    for file, names in quick.SMALL_RUNS.items():
        source = (ROOT / file).read_text("utf-8")
        assert not [name for name in names if f"def {name.partition('[')[0]}(" not in source]


@pytest.mark.parametrize(
    ("name", "markers", "expected"),
    [
        ("test_cheap", (), True),
        ("test_large", ("whole_run",), False),
        ("test_large", ("slow",), False),
        ("test_small[1]", ("whole_run",), True),
        ("test_cases[1]", ("whole_run",), True),
        ("test_cases[2]", ("whole_run",), False),
    ],
)
def test_only_listed_runs_are_quick(monkeypatch, name, markers, expected):
    monkeypatch.setitem(quick.SMALL_RUNS, "tests/losses/test_a.py", ("test_small", "test_cases[1]"))
    assert quick.is_quick(item(f"tests/losses/test_a.py::{name}", *markers)) is expected


def test_run_in_the_core_needs_its_marker():
    name = "tests/losses/test_a.py::test_run"
    with quick.refuse_unmarked_runs(item(name)), pytest.raises(pytest.fail.Exception):
        InlineGrid(None, 2, {})
    with quick.refuse_unmarked_runs(item(name, "whole_run")):
        assert len(list(InlineGrid(None, 2, {}).get_node_ids())) == 2
