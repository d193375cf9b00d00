"""Compare Ray's CPU and wall time with the inline backend's, on a light and a fine-tuning job.

Run ``python -m benchmarks.speed.backends`` on an idle machine. Each job has a new process and an
empty cache, and its time includes the imports and Ray's start. Every model gets one CPU thread.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import joblib
import psutil

from fedkd._utils.files import write_json
from fedkd.models.hf.hub import resolve_model_dir

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "benchmarks" / "results" / "backends.json"
POLL_SECONDS = 0.1
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
FINE_TUNED = {"model": "transformer", "name": MINILM, "max_steps": 10}
COMMON = {
    "name": "backends",
    "clients": {"count": 4, "partition": {"by": "iid"}},
    "method": [{"name": "cross-entropy"}],
}
JOBS: dict[str, dict[str, Any]] = {
    "light": {
        "data": {
            "source": "generated:moods",
            "transfer": {"from": "train", "max_samples": 500, "num_augmented": 0},
        },
        "algorithm": {"name": "anchored", "rounds": 4},
    },
    "fine-tuning": {
        "data": {
            "source": "generated:moods",
            "max_samples": 600,
            "transfer": {"from": "train", "max_samples": 150, "num_augmented": 0},
        },
        "algorithm": {"name": "one-shot"},
        "teacher": FINE_TUNED,
        "student": FINE_TUNED,
    },
}
PROGRAM = "import json, sys, fedkd; fedkd.run(json.loads(sys.argv[1]))"


def time_process_tree(command: list[str], **options: Any) -> dict[str, float]:
    """Run a command, and return its wall time and the CPU time of all the processes it starts.

    Nothing waits for Ray's workers, so ``os.times`` would miss them. They are polled instead, which
    misses only what each process does after its last poll.
    """
    start = time.perf_counter()
    with subprocess.Popen(command, **options) as child:
        root = psutil.Process(child.pid)
        seconds = {root: 0.0}
        while child.poll() is None:
            for process in {*seconds, *root.children(recursive=True)}:
                with suppress(psutil.NoSuchProcess):
                    times = process.cpu_times()
                    seconds[process] = times.user + times.system
            time.sleep(POLL_SECONDS)
    if child.returncode:
        raise subprocess.CalledProcessError(child.returncode, command)
    return {"cpu_seconds": sum(seconds.values()), "wall_seconds": time.perf_counter() - start}


def measure(job: str, backend: str) -> dict[str, float]:
    """Time one of ``JOBS`` on a backend."""
    run = {"backend": backend, "device": "cpu", "threads": 1, "baselines": False}
    command = [sys.executable, "-c", PROGRAM, json.dumps(COMMON | JOBS[job] | {"run": run})]
    env = os.environ | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", "FEDKD_CACHE": ""}
    env |= {"RAY_ADDRESS": "local", "HF_HUB_OFFLINE": "1"}
    with TemporaryDirectory() as folder:
        return time_process_tree(command, cwd=folder, env=env)


def main() -> None:
    """Time each job on both backends, and save the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path, default=RESULTS, help="the file for the results")
    args = parser.parse_args()
    resolve_model_dir(MINILM)  # The download must not be timed.
    machine = {"cores": joblib.cpu_count(), "busy_percent": psutil.cpu_percent(interval=2)}
    jobs = {}
    for job in JOBS:
        inline, ray = (measure(job, backend) for backend in ("inline", "ray"))
        jobs[job] = {"inline": inline, "ray": ray}
        for key, value in ray.items():
            print(f"{job}, {key}: {value:.1f} / {inline[key]:.1f} = {value / inline[key]:.2f}")
    write_json(args.json, machine | {"jobs": jobs})


if __name__ == "__main__":
    main()
