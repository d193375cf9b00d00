"""The fork server starts before the slow imports, but only for a plan that will use it."""

import inspect
import os
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pandas as pd
import pytest

import fedkd
from fedkd.app.api import early_workers, entry
from fedkd.app.api.fit_request import FitRequest
from fedkd.app.engines.machine import MachineResources

TABLE = pd.DataFrame({"x": [1, 2], "label": ["a", "b"]})


@pytest.mark.parametrize(
    ("arguments", "variables", "expected"),
    [
        ({}, {}, True),
        ({"sites": TABLE.groupby("x"), "overrides": {"seeds": [1]}, "epsilon": 1}, {}, True),
        ({"sites": {"north": "north.csv"}, "algorithm": "one-shot"}, {}, True),
        ({"sites": [(np.zeros((2, 3, 8, 8)), [0, 1])]}, {}, False),
        ({"sites": ["photos"]}, {}, False),
        ({"student": "transformer"}, {}, False),
        ({"overrides": {"teacher": {"model": "encoder"}}}, {}, False),
        ({"overrides": {"run.backend": "ray"}}, {}, False),
        ({"overrides": "invalid"}, {}, False),
        ({"n_jobs": 1}, {}, False),
        ({}, {"FEDKD_N_JOBS": "1"}, False),
        ({}, {"OMP_NUM_THREADS": "1"}, False),
    ],
)
def test_only_a_plain_fit_starts_the_server(arguments, variables, expected, monkeypatch):
    monkeypatch.setattr(os, "environ", variables)
    monkeypatch.setattr(early_workers, "sys", SimpleNamespace(modules={}))
    monkeypatch.setattr(early_workers, "granted_cores", lambda: 2)
    monkeypatch.setattr(early_workers, "fork_server", server := Mock())
    call = inspect.signature(entry.fit).bind(**{"sites": [TABLE, TABLE]} | arguments)
    call.apply_defaults()
    early_workers.start_workers_early(FitRequest(**call.arguments))
    assert server.called == expected


@pytest.mark.parametrize(
    ("overrides", "is_done", "expected"),
    [
        ([], False, True),
        ([], True, False),
        (["run.n_jobs=1"], False, False),
        (["run.backend=ray"], False, False),
    ],
)
def test_only_a_scenario_with_work_for_several_cores_starts_the_server(
    overrides, is_done, expected, monkeypatch
):
    scenario = fedkd.load_scenario("no-public-data", overrides)
    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr(early_workers, "sys", SimpleNamespace(modules={}))
    monkeypatch.setattr(early_workers, "detect_resources", lambda: MachineResources(2, (), 64e9))
    monkeypatch.setattr(early_workers.RunDirectory, "done", is_done)
    monkeypatch.setattr(early_workers, "fork_server", server := Mock())
    early_workers.start_workers_for(scenario)
    assert server.called == expected


@pytest.mark.slow
def test_deciding_does_not_import_pytorch():
    program = "import sys, fedkd.app.api.early_workers; sys.exit('torch' in sys.modules)"
    assert subprocess.call([sys.executable, "-c", program]) == 0
