"""Results and imports do not depend on the working directory."""

import subprocess
import sys

import pytest

import fedkd
from tests.federation.toy import toy, with_student

pytestmark = pytest.mark.usefixtures("small_clusters")

NETWORK = """
from torch import nn

class Network(nn.Linear):
    def __init__(self, num_features, num_classes):
        super().__init__(num_features, num_classes)
"""
# `python -c` finds its neighbors as a notebook does, through the entry "" of `sys.path`.
NOTEBOOK = """
import os, sys
import fedkd
from server import Network

if sys.argv[1] == "ray":
    os.chdir("figures")
fedkd.run(
    {
        "data": {"source": "generated:clusters", "input_type": "table", "max_samples": 80},
        "clients": {"count": 2},
        "algorithm": {"name": "one-shot"},
        "run": {"backend": sys.argv[1], "baselines": False},
    },
    student=Network,
)
assert "clients" not in sys.modules
"""


@pytest.mark.slow
def test_results_survive_a_change_of_directory(tmp_path, monkeypatch, blank_charts):
    monkeypatch.chdir(tmp_path)
    result = fedkd.run(with_student("runs"))
    sweep = fedkd.sweep(toy("runs"), {"algorithm.individual": [False, True]})
    table = result.table
    (tmp_path / "figures").mkdir()
    monkeypatch.chdir(tmp_path / "figures")
    assert result.table.equals(table)
    assert result.student.class_names
    assert result.report.is_file()
    assert sweep.report.is_file()
    assert all(folder.done for entry in sweep.trials for folder in entry.trial.folders)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("backend", ["inline", "ray"])
def test_notebook_can_have_its_own_server_and_clients_modules(tmp_path, backend):
    (tmp_path / "server.py").write_text(NETWORK)
    (tmp_path / "clients.py").write_text("raise RuntimeError('the wrong one')")
    (tmp_path / "figures").mkdir()
    subprocess.run([sys.executable, "-c", NOTEBOOK, backend], cwd=tmp_path, check=True)
