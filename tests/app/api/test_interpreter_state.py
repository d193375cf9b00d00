"""A program that has used fedkd keeps its interpreter's state, and loses nothing at exit."""

import gzip
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import fedkd

pytestmark = pytest.mark.slow


def run_python(folder, *arguments):
    """Run Python without the tests' tuning, and without the variables that fedkd has set here."""
    environment = {name: os.environ[name] for name in os.environ.keys() & {"PATH", "HOME"}}
    environment["PYTHONPATH"] = os.pathsep.join([str(Path(fedkd.__file__).parents[1]), str(folder)])
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=folder, env=environment, text=True)


COMPARE_STATES = """
import csv, functools, gc, json, logging, multiprocessing, os, random, signal, sys, threading
import warnings
# What these libraries change as they are imported is their own business.
import flwr.clientapp, flwr.serverapp, matplotlib.figure, numpy as np, pandas as pd, psutil
import scipy.stats, sklearn.ensemble, threadpoolctl, torch, torch._dynamo

def state():
    return {
        **os.environ,
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "start method": multiprocessing.get_start_method(allow_none=True),
        "threads": threading.enumerate(),
        "thread limits": [torch.get_num_threads(), threadpoolctl.threadpool_info()],
        "torch": (torch.get_default_device(), torch.get_default_dtype(), torch.is_grad_enabled()),
        "random": (random.getstate(), str(np.random.get_state()), torch.get_rng_state().tolist()),
        "signals": [signal.getsignal(number) for number in signal.valid_signals()],
        "imports": (list(sys.path), list(sys.meta_path)),
        "hooks": (sys.excepthook, threading.excepthook, warnings.showwarning),
        "logging": (logging.root.level, list(logging.root.handlers)),
        "cached_property": dict(vars(functools.cached_property)),
        "limits": (csv.field_size_limit(), sys.getrecursionlimit(), os.nice(0)),
        "directory": os.getcwd(),
        "processes": len(psutil.Process().children(recursive=True)),
    }

def record(step):
    global before
    now = state()
    changes[step] = sorted(key for key in now | before if now.get(key) != before.get(key))
    before = now

rows = pd.DataFrame(np.random.default_rng(0).normal(size=(120, 2)), columns=["a", "b"])
rows["label"] = np.where(rows.a > 0, "high", "low")
rows.to_csv("rows.csv", index=False)
brief = {"run.baselines": False, "algorithm.rounds": 1, "student.max_steps": 5}
brief["data.transfer.max_samples"] = 100
scenario = {"name": "rows", "data": {"source": "rows.csv", "input_type": "table"}}
torch.set_default_device("meta")
before, changes = state(), {}

import fedkd
record("import")
for n_jobs in (1, 2):
    overrides = brief | {"run.n_jobs": n_jobs, "seeds": [n_jobs]}
    public = rows.drop(columns="label") + 0.1 if n_jobs == 1 else None  # Its check uses joblib.
    sites = [rows[::2], rows[1::2]]
    result = fedkd.fit(sites, "label", public=public, overrides=overrides, progress=False)
    record(f"fit {n_jobs}")
    fedkd.run(scenario, overrides | {"clients.count": 2}, progress=False)
    record(f"run {n_jobs}")
    fedkd.load_student(result.folder).predict(rows)
    record(f"predict {n_jobs}")
print(json.dumps({step: keys for step, keys in changes.items() if keys}))
"""


def test_only_the_telemetry_variables_and_the_fork_server_outlive_a_call(tmp_path):
    (tmp_path / "script.py").write_text(COMPARE_STATES)
    assert json.loads(run_python(tmp_path, "script.py")) == {
        "import": [
            "FLWR_DISABLE_UPDATE_CHECK",
            "FLWR_TELEMETRY_ENABLED",
            "HF_HUB_DISABLE_TELEMETRY",
            "HF_UPDATE_DOWNLOAD_COUNTS",
            "ORT_DISABLE_TELEMETRY",
            "RAY_USAGE_STATS_ENABLED",
        ],
        "fit 2": ["processes"],
    }


LEFT_OPEN = """
import fedkd, pyarrow
fedkd.Callback

def generate(open=open):
    try:
        yield
    finally:
        open("generator", "w").write("kept")

file, stream, generator = open("file", "w"), pyarrow.output_stream("stream.gz"), generate()
file.write("kept"), stream.write(b"kept"), next(generator)
"""


def test_script_keeps_what_it_has_left_open(tmp_path):
    run_python(tmp_path, "-c", LEFT_OPEN)
    assert (tmp_path / "file").read_text() == (tmp_path / "generator").read_text() == "kept"
    assert gzip.decompress((tmp_path / "stream.gz").read_bytes()) == b"kept"


LOGGING_CODE = """
import os, fedkd, torch
LOG = open(f"{os.getpid()}.log", "a")

def log(line):
    LOG.write(f"{line}\\n")
    with open(f"{os.getpid()}.control", "a") as control:
        control.write(f"{line}\\n")

def predict(texts):
    log(len(texts))
    return [{"a": 0.9, "b": 0.1} if "fine" in text else {"a": 0.1, "b": 0.9} for text in texts]

@fedkd.register
def network(num_features, num_classes):
    log(num_features)
    return torch.nn.Linear(num_features, num_classes)
"""
TEACHER_FUNCTION = """
data = { source = "texts.csv", labeled = false, transfer = { num_augmented = 0 } }
clients.count = 1
teacher = { model = "callable", function = "paid:predict" }
run.baselines = false
"""
PLUGIN_IN_WORKERS = """
plugins = ["paid.py"]
data = { source = "rows.csv", input_type = "table", transfer = { max_samples = 100 } }
clients.count = 2
algorithm.name = "one-shot"
teacher = { model = "module", factory = "network", max_steps = 5 }
run = { baselines = false, n_jobs = 2 }
"""


@pytest.mark.parametrize(
    ("scenario", "min_processes"),
    [(TEACHER_FUNCTION, 1), (PLUGIN_IN_WORKERS, 2)],
    ids=["teacher function", "plugin in workers"],
)
def test_command_keeps_the_log_that_own_code_has_left_open(scenario, min_processes, tmp_path):
    (tmp_path / "paid.py").write_text(LOGGING_CODE)
    (tmp_path / "s.toml").write_text(f'name = "s"\nstudent.max_steps = 5\n{scenario}')
    texts = (f"a {word} film number {index}" for index in range(60) for word in ("fine", "poor"))
    (tmp_path / "texts.csv").write_text("\n".join(["text", *texts]))
    rows = (f"{index / 7},{index % 11 / 3},{'ab'[index > 60]}" for index in range(120))
    (tmp_path / "rows.csv").write_text("\n".join(["x,y,label", *rows]))
    run_python(tmp_path, "-m", "fedkd", "run", "s.toml")
    controls = list(tmp_path.glob("*.control"))
    assert len(controls) >= min_processes
    for control in controls:
        assert control.with_suffix(".log").read_text() == control.read_text()
