"""Workers run the user's code as the driver has it, and not as it is on disk."""

import os
import sys
from importlib import import_module

import cloudpickle
import pytest

import fedkd
from fedkd._utils import plugins, user_code
from fedkd.app.engines.local import open_local
from fedkd.app.engines.local_cores import Lanes
from fedkd.app.engines.own_modules import find_own_modules
from fedkd.app.engines.workers import stop_fork_server
from fedkd.errors import FedkdWarning
from fedkd.federation.tasks import Task, run_tasks
from tests.patients import patients

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("error:Training uses one core")]
SOURCE = """
import os
from sklearn.linear_model import LogisticRegression

C = 1e-5

class Mine(LogisticRegression):
    def fit(self, X, y, sample_weight=None):
        self.alpha = 1 / C
        return super().fit(X, y, sample_weight)

    def predict_proba(self, X):  # runs after skops has loaded the class by its name
        return C * super().predict_proba(X) + (1 - C) / len(self.classes_)

class Failure(Exception):
    def constant(self):
        return C

def constant():
    return C, os.getpid()

def imported_constant():
    import mine
    return mine.C, os.getpid()

def fail():
    raise Failure
"""


@pytest.fixture(scope="module", autouse=True)
def _stop_the_server():
    yield
    stop_fork_server()


@pytest.fixture
def mine(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(user_code, "_functions", {})
    monkeypatch.setattr(plugins, "_plugins", {})
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    yield import_module("mine")
    del sys.modules["mine"]


def in_worker(function, files=()):
    with open_local(Lanes(2), files, has_own_code=True, is_requested=True, overlaps=True):
        (result,) = run_tasks([Task(function, (), affinity=0)])
    return result


def test_libraries_and_plugins_are_not_own_modules(mine):
    (file,) = plugins.load_plugins([mine.__file__])
    plugin = plugins.plugin_modules([file])[0].__name__
    names = {"mine", plugin, "fedkd.errors", "json", "pytest", "sklearn.base", "__main__"}
    assert names & find_own_modules().keys() == {"mine", "__main__"}


def test_worker_ignores_an_edit_of_the_file_and_sees_a_change_in_memory(mine, tmp_path):
    (tmp_path / "mine.py").write_text(SOURCE.replace("1e-5", "7"))
    assert in_worker(mine.constant)[0] == 1e-5
    mine.C = 2
    value, process = in_worker(mine.constant)
    assert value == 2 and process != os.getpid()
    assert not cloudpickle.list_registry_pickle_by_value()


def test_task_that_imports_an_own_module_runs_in_the_driver(mine):
    mine.C = 2
    with pytest.warns(FedkdWarning) as caught:
        assert in_worker(mine.imported_constant) == (2, os.getpid())
    assert [warning.message.code for warning in caught] == ["one_core"]


def test_edited_plugin_runs_in_the_driver(mine, tmp_path):
    files = plugins.load_plugins([mine.__file__])
    constant = plugins.plugin_modules(files)[0].constant
    assert in_worker(constant, files)[1] != os.getpid()
    (tmp_path / "mine.py").write_text(SOURCE.replace("1e-5", "7"))
    with pytest.warns(FedkdWarning):
        assert in_worker(constant, files) == (1e-5, os.getpid())


def test_class_that_comes_back_from_a_worker_still_sees_its_module(mine):
    with pytest.raises(mine.Failure):
        in_worker(mine.fail)
    mine.C = 2
    assert mine.Failure().constant() == 2


def test_unpicklable_function_of_an_earlier_call_keeps_no_task_in_the_driver(mine):
    generator = (row for row in "ab")
    user_code.register(lambda: generator, "earlier@tag")
    assert in_worker(mine.constant)[1] != os.getpid()


@pytest.mark.long
def test_student_of_a_changed_module_does_not_depend_on_the_number_of_jobs(mine, tmp_path):
    rows = patients(120).drop(columns="ward")
    overrides = {"run.baselines": False, "algorithm.rounds": 1, "data.transfer.max_samples": 100}
    overrides |= {"student.max_steps": 20, "run.output_dir": str(tmp_path / "runs")}

    def fit(n_jobs):
        options = {"teachers": mine.Mine(), "n_jobs": n_jobs, "overrides": overrides}
        result = fedkd.fit([rows[::2], rows[1::2]], "outcome", **options)
        return result.student.predict_proba(rows).tolist()

    as_on_disk = fit(1)
    mine.C = 1.0
    assert fit(2) == fit(1) != as_on_disk
