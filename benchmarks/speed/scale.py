"""Measure how CPU time, memory and disk usage scale with clients, samples and classes.

    python -m benchmarks.speed.scale [--only clients samples classes] [--repeats N] [--json FILE]
    python -m benchmarks.speed.scale --one CLIENTS SAMPLES TRANSFER CLASSES [--workers N]

Each run executes a complete scenario in a separate process, with bag-of-words models, cross-entropy
and no baselines. Each client trains on SAMPLES private samples and predicts on TRANSFER public
ones. Times are median CPU seconds, and the exponent is the slope of a log-log fit. Set SCALE_FOLDER
to a RAM disk such as /dev/shm to exclude disk I/O from the wall time.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.speed.engines import environment, table
from fedkd._utils.files import read_json
from fedkd._utils.progress import disable_progress
from fedkd.app.experiment.runner import run_scenario
from fedkd.app.scenario.load import parse_scenario

ROOT = Path(__file__).resolve().parents[2]
NUM_TEST, WORDS = 200, 12
HEADERS = ("clients × samples", "transfer × classes", "CPU s", "GB memory", "GB disk", "files")
Metrics = dict[str, Any]


@dataclass(frozen=True)
class Size:
    """Numbers of clients, private samples per client, transfer samples and classes."""

    clients: int
    samples: int
    transfer: int
    classes: int


SERIES = {
    "clients": [Size(clients, 200, 1000, 5) for clients in (100, 316, 1000)],
    "samples": [
        Size(20, 200, samples, 20) for samples in (10_000, 31_623, 100_000, 316_228, 1_000_000)
    ],
    "classes": [Size(20, 200, 10_000, classes) for classes in (5, 15, 50, 150)],
}


def write_corpus(folder: Path, size: Size) -> dict[str, str]:
    """Write 12-word texts with three class-specific words each, and return the paths by split."""
    rng = np.random.default_rng(0)
    files = {}
    splits = {"train": size.clients * size.samples + size.transfer, "test": NUM_TEST}
    for split, samples in splits.items():
        file = folder / f"{split}.jsonl"
        with file.open("w", encoding="utf-8") as target:
            for start in range(0, samples, 100_000):
                count = min(100_000, samples - start)
                label = rng.integers(0, size.classes, count)
                words = rng.integers(0, 20_000, (count, WORDS))
                words[:, :3] = 20_000 + 40 * label[:, None] + rng.integers(0, 40, (count, 3))
                target.writelines(
                    json.dumps({"text": " ".join(f"w{w}" for w in row), "label": f"label {k}"})
                    + "\n"
                    for row, k in zip(words.tolist(), label.tolist(), strict=True)
                )
        files[split] = str(file)
    return files


def scenario(folder: Path, size: Size, workers: int) -> Metrics:
    run: Metrics = {"output_dir": str(folder / "runs"), "baselines": False}
    if workers > 1:
        run["num_workers"] = workers
    return {
        "name": "scale",
        "seeds": [0],
        "data": {
            "source": write_corpus(folder, size),
            "transfer": {"from": "train", "max_samples": size.transfer},
        },
        "clients": {"count": size.clients},
        "teacher": {"model": "bow"},
        "student": {"model": "bow"},
        "method": [{"name": "cross-entropy"}],
        "run": run,
    }


def run_one(size: Size, workers: int) -> Metrics:
    """Run one scenario in this process and return its resource usage."""
    with tempfile.TemporaryDirectory(dir=os.environ.get("SCALE_FOLDER")) as directory:
        parsed = parse_scenario(scenario(Path(directory), size, workers))
        start, wall_start = cpu_seconds(), time.perf_counter()
        with disable_progress():
            finished = run_scenario(parsed)
        used, seconds = cpu_seconds() - start, time.perf_counter() - wall_start
        result = read_json(finished.seeds[0].result)
        files = [file for file in finished.folder.rglob("*") if file.is_file()]
        peaks = [resource.getrusage(who).ru_maxrss for who in (0, resource.RUSAGE_CHILDREN)]
        return {
            **asdict(size),
            "cpu": used,
            "seconds": seconds,
            "memory": sum(peaks) * 1024 / 1e9,
            "disk": sum(file.stat().st_size for file in files) / 1e9,
            "files": len(files),
            "accuracy": result["methods"]["cross-entropy"]["accuracy"],
            "stages": result["seconds"],
        }


def cpu_seconds() -> float:
    """Return the CPU seconds used by this process and its terminated children."""
    usages = [resource.getrusage(who) for who in (0, resource.RUSAGE_CHILDREN)]
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def measure(size: Size, repeats: int, workers: int = 1) -> Metrics:
    """Repeat a run in separate processes and return the one with the median CPU time."""
    command = [sys.executable, "-m", "benchmarks.speed.scale", "--workers", str(workers), "--one"]
    command += map(str, asdict(size).values())
    variables = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    runs = [
        json.loads(
            subprocess.run(command, check=True, stdout=subprocess.PIPE, env=variables).stdout
        )
        for _ in range(repeats)
    ]
    median = statistics.median_low(run["cpu"] for run in runs)
    return next(run for run in runs if run["cpu"] == median) | {"repeats": repeats}


def exponent(runs: Sequence[Metrics], key: str) -> float:
    """Estimate the power-law exponent of CPU time as a function of ``key``."""
    x, y = (np.log([run[name] for run in runs]) for name in (key, "cpu"))
    return float(np.polyfit(x, y, 1)[0])


def lines(runs: Sequence[Metrics]) -> Iterator[tuple[str, ...]]:
    for run in runs:
        yield (
            f"{run['clients']:,} × {run['samples']:,}",
            f"{run['transfer']:,} × {run['classes']}",
            f"{run['cpu']:.1f}",
            f"{run['memory']:.2f}",
            f"{run['disk']:.2f}",
            f"{run['files']:,}",
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=SERIES, nargs="+", default=list(SERIES))
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--one", type=int, nargs=4, metavar="N")
    parser.add_argument("--json", type=Path, help="results file to create or resume")
    arguments = parser.parse_args()
    if arguments.one:
        print(json.dumps(run_one(Size(*arguments.one), arguments.workers)))
        return
    file: Path | None = arguments.json
    previous = json.loads(file.read_text()) if file is not None and file.is_file() else {}
    result: Metrics = previous | {"environment": environment()}
    for name in arguments.only:
        runs = result.setdefault(name, {"runs": []})["runs"]
        for size in SERIES[name]:
            if any(asdict(size).items() <= run.items() for run in runs):
                continue
            runs.append(measure(size, arguments.repeats))
            runs.sort(key=lambda run: [run[key] for key in asdict(size)])
            if len(runs) > 1:
                result[name]["exponent"] = exponent(runs, {"samples": "transfer"}.get(name, name))
            if file is not None:
                file.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
        print(table(HEADERS, list(lines(runs))))
        print(f"CPU time scales as {name}^{result[name]['exponent']:.2f}\n", flush=True)


if __name__ == "__main__":
    main()
