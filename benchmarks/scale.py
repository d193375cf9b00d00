"""How processor time, memory and disk grow with clients, transfer rows and labels.

    python -m benchmarks.scale [--only clients rows labels] [--repeats N] [--json FILE]
    python -m benchmarks.scale --one CLIENTS ROWS TRANSFER LABELS [--workers N]

Every run is a whole scenario with a process of its own: bags of words as teachers and student,
cross-entropy, no references. A client holds ROWS private rows, and all answer TRANSFER public ones.
Figures are seconds of the processor, which other work on the machine hardly moves, the median of
some repeats; the exponent is the slope of a line through their logarithms. SCALE_FOLDER names where
files go: one in memory, such as /dev/shm, leaves the disk out of the time on the wall.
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

from benchmarks.engines import environment, table
from fedkd._utils.files import read_json
from fedkd._utils.progress import disable_progress
from fedkd.experiment.runner import run_scenario
from fedkd.scenario.load import parse_scenario

ROOT = Path(__file__).resolve().parents[1]
TEST_ROWS, WORDS = 200, 12
HEADS = ("clients × rows", "transfer × labels", "processor s", "GB memory", "GB disk", "files")
Figures = dict[str, Any]


@dataclass(frozen=True)
class Size:
    """What a run has to do."""

    clients: int
    rows: int
    transfer: int
    labels: int


SERIES = {
    "clients": [Size(clients, 200, 1000, 5) for clients in (100, 316, 1000, 3162, 10_000)],
    "rows": [Size(20, 200, rows, 20) for rows in (10_000, 31_623, 100_000, 316_228, 1_000_000)],
    "labels": [Size(20, 200, 10_000, labels) for labels in (5, 15, 50, 150)],
}


def write_corpus(folder: Path, size: Size) -> dict[str, str]:
    """Write rows of twelve words, three of which tell the label; returns the files by split."""
    draw = np.random.default_rng(0)
    files = {}
    splits = {"train": size.clients * size.rows + size.transfer, "test": TEST_ROWS}
    for split, rows in splits.items():
        file = folder / f"{split}.jsonl"
        with file.open("w", encoding="utf-8") as target:
            for start in range(0, rows, 100_000):
                count = min(100_000, rows - start)
                label = draw.integers(0, size.labels, count)
                words = draw.integers(0, 20_000, (count, WORDS))
                words[:, :3] = 20_000 + 40 * label[:, None] + draw.integers(0, 40, (count, 3))
                target.writelines(
                    json.dumps({"text": " ".join(f"w{w}" for w in row), "label": f"label {k}"})
                    + "\n"
                    for row, k in zip(words.tolist(), label.tolist(), strict=True)
                )
        files[split] = str(file)
    return files


def scenario(folder: Path, size: Size, workers: int) -> Figures:
    run: Figures = {"output_dir": str(folder / "runs"), "baselines": False}
    if workers > 1:
        run["num_workers"] = workers
    return {
        "name": "scale",
        "seeds": [0],
        "data": {"source": write_corpus(folder, size), "transfer": {"max_samples": size.transfer}},
        "clients": {"count": size.clients},
        "teacher": {"model": "bow"},
        "student": {"model": "bow"},
        "method": [{"name": "cross-entropy"}],
        "run": run,
    }


def run_one(size: Size, workers: int) -> Figures:
    """Run in this process and return what it took."""
    with tempfile.TemporaryDirectory(dir=os.environ.get("SCALE_FOLDER")) as place:
        parsed = parse_scenario(scenario(Path(place), size, workers))
        start, begun = processor_seconds(), time.perf_counter()
        with disable_progress():
            finished = run_scenario(parsed)
        used, seconds = processor_seconds() - start, time.perf_counter() - begun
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


def processor_seconds() -> float:
    """Return the seconds that this process and its finished children have used."""
    usages = [resource.getrusage(who) for who in (0, resource.RUSAGE_CHILDREN)]
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def measure(size: Size, repeats: int, workers: int = 1) -> Figures:
    """Return the run with the median time, each in a process of its own."""
    command = [sys.executable, "-m", "benchmarks.scale", "--workers", str(workers), "--one"]
    command += map(str, asdict(size).values())
    variables = {**os.environ, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    runs = [
        json.loads(
            subprocess.run(command, check=True, stdout=subprocess.PIPE, env=variables).stdout
        )
        for _ in range(repeats)
    ]
    middle = statistics.median_low(run["cpu"] for run in runs)
    return next(run for run in runs if run["cpu"] == middle) | {"repeats": repeats}


def exponent(runs: Sequence[Figures], key: str) -> float:
    """Return by which power of ``key`` the time of the processor grows."""
    x, y = (np.log([run[name] for run in runs]) for name in (key, "cpu"))
    return float(np.polyfit(x, y, 1)[0])


def lines(runs: Sequence[Figures]) -> Iterator[tuple[str, ...]]:
    for run in runs:
        yield (
            f"{run['clients']:,} × {run['rows']:,}",
            f"{run['transfer']:,} × {run['labels']}",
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
    parser.add_argument("--json", type=Path, help="goes on from the runs that this file holds")
    arguments = parser.parse_args()
    if arguments.one:
        print(json.dumps(run_one(Size(*arguments.one), arguments.workers)))
        return
    file: Path | None = arguments.json
    known = json.loads(file.read_text()) if file is not None and file.is_file() else {}
    result: Figures = known | {"environment": environment()}
    for name in arguments.only:
        runs = result.setdefault(name, {"runs": []})["runs"]
        for size in SERIES[name]:
            if any(asdict(size).items() <= run.items() for run in runs):
                continue
            runs.append(measure(size, arguments.repeats))
            runs.sort(key=lambda run: [run[key] for key in asdict(size)])
            if len(runs) > 1:
                result[name]["exponent"] = exponent(runs, {"rows": "transfer"}.get(name, name))
            if file is not None:
                file.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
        print(table(HEADS, list(lines(runs))))
        print(f"processor seconds grow with {name}^{result[name]['exponent']:.2f}\n", flush=True)


if __name__ == "__main__":
    main()
