"""MLflow's autologging is off wherever private rows reach a model, and as before afterward."""

import sys
from importlib import import_module

import pytest

from fedkd._utils.host_process import own_process
from fedkd.federation.tasks import Task

MODULE = "mlflow.utils.autologging_utils"
STAND_IN = """
import contextlib
_AUTOLOGGING_GLOBALLY_DISABLED = False

@contextlib.contextmanager
def disable_autologging():
    global _AUTOLOGGING_GLOBALLY_DISABLED
    _AUTOLOGGING_GLOBALLY_DISABLED = True
    yield
    _AUTOLOGGING_GLOBALLY_DISABLED = False
"""


@pytest.fixture(autouse=True)
def mlflow(tmp_path, monkeypatch):
    (tmp_path / "mlflow/utils").mkdir(parents=True)
    (tmp_path / "mlflow/utils/autologging_utils.py").write_text(STAND_IN)
    (tmp_path / "mlflow/__init__.py").write_text(f"import {MODULE}, mlflow.sklearn")
    (tmp_path / "mlflow/sklearn.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in [name for name in sys.modules if name.partition(".")[0] == "mlflow"]:
        del sys.modules[name]


def is_logging():
    return not import_module(MODULE)._AUTOLOGGING_GLOBALLY_DISABLED


@pytest.mark.parametrize("is_imported", [True, False])
@pytest.mark.parametrize("call", [own_process()(is_logging), lambda: Task(is_logging, ()).run()])
def test_autologging_pauses_even_if_the_call_imports_it(call, is_imported):
    if is_imported:
        assert is_logging()
    assert not call()
    assert is_logging()


def test_users_own_pause_outlasts_a_call():
    with import_module(MODULE).disable_autologging():
        with own_process():
            pass
        assert not is_logging()


def test_prediction_leaves_autologging_on():
    with own_process(wait=False):
        assert is_logging()
