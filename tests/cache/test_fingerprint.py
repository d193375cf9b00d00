"""A function's fingerprint covers the modules that it only imports once it runs."""

import importlib
import sys

import pytest

from fedkd.cache.fingerprint import fingerprint


@pytest.mark.parametrize(
    "statement",
    [
        "from lab.helper import act",
        "from .helper import act",
        "from . import helper",
        "import lab.helper",
    ],
)
def test_edit_of_a_module_that_is_imported_late_changes_it(tmp_path, monkeypatch, statement):
    def hash_in_new_session(factor):
        (tmp_path / "lab/helper.py").write_text(f"def act(x): return {factor} * x")
        importlib.invalidate_caches()
        try:
            return fingerprint(importlib.import_module("lab").forward)
        finally:
            sys.modules.pop("lab")
            sys.modules.pop("lab.helper", None)

    (tmp_path / "lab").mkdir()
    (tmp_path / "lab/__init__.py").write_text(
        f"def forward():\n {statement}\n import not_installed"
    )
    monkeypatch.syspath_prepend(tmp_path)
    assert hash_in_new_session(1) == hash_in_new_session(1) != hash_in_new_session(20)
