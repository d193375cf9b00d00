"""Benchmark streaming aggregation of teacher predictions against reading the same files.

    python benchmarks/speed/aggregate.py --json benchmarks/results/aggregate.json
    PYTHONPATH=DIR python benchmarks/speed/aggregate.py --methods     # benchmark another checkout

The files are read once beforehand to warm the page cache. Times are single-thread CPU time, best
of three. ``resident_MB`` is the peak resident memory of a process that only aggregates.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2]))
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import resource  # noqa: E402
import subprocess  # noqa: E402
import tempfile  # noqa: E402
from collections.abc import Sequence  # noqa: E402
from typing import Any  # noqa: E402

import numpy as np  # noqa: E402
import torch  # noqa: E402

from benchmarks.speed.problems import arguments, machine, report, timed  # noqa: E402
from fedkd.aggregation.means import geometric_mean, mixture  # noqa: E402
from fedkd.app.scenario.config import LabelsConfig  # noqa: E402
from fedkd.data.label_space import build_label_space  # noqa: E402
from fedkd.federation.protocol.encoding import encode_top_k, quantize_sqrt  # noqa: E402
from fedkd.federation.protocol.predictions import TeacherPredictions  # noqa: E402
from fedkd.methods.baselines import CrossEntropy, FedDF, SymmetricKL  # noqa: E402
from fedkd.methods.knot import KNOT  # noqa: E402

SIZES = {
    "full": (200_000, 77, 100),
    "small": (20_000, 77, 100),
    "methods": (200_000, 50, 10),
}
METHODS = (
    CrossEntropy(),
    FedDF(),
    SymmetricKL(),
    KNOT(objective="mixture"),
    KNOT(objective="sum"),
)
AGGREGATORS = {
    "mixture": mixture,
    "geometric mean": geometric_mean,
}
REPEATS = 3


def make_predictions(folder: Path, size: tuple[int, int, int], code: str) -> TeacherPredictions:
    """Write synthetic teacher predictions by tiling one chunk of peaked softmax outputs."""
    num_samples, num_classes, teachers = size
    rng = np.random.default_rng(0)
    logits = 2.4 * rng.normal(size=(2000, num_classes))
    probs = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
    chunk: Any = probs.astype(np.float16)
    if code == "uint8":
        chunk = quantize_sqrt(probs)
    elif code == "top 8":
        chunk = encode_top_k(probs, 8)
    names = tuple(f"client-{k:03d}" for k in range(teachers))
    for k, name in enumerate(names):
        (folder / name).mkdir(parents=True, exist_ok=True)
        shape = (num_samples, *chunk.shape[1:])
        file = np.lib.format.open_memmap(
            folder / name / "probs.npy", mode="w+", dtype=chunk.dtype, shape=shape
        )
        for start in range(0, num_samples, len(chunk)):
            part = np.roll(chunk, k, axis=0)[: num_samples - start]
            file[start : start + len(part)] = part
        file.flush()
    sizes = rng.integers(100, 1000, teachers).astype(np.float64)
    return TeacherPredictions(folder, names, num_samples, num_classes, sizes)


def read(store: TeacherPredictions) -> None:
    """Read all prediction files through a 1 MiB buffer, as an I/O baseline."""
    buffer = bytearray(2**20)
    for client in store.clients:
        with store.path(client).open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass


def measure(
    size: tuple[int, int, int], code: str, aggregators: Sequence[str]
) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as directory:
        store = make_predictions(Path(directory), size, code)
        count = sum(store.path(client).stat().st_size for client in store.clients)
        read(store)
        timings: dict[str, list[float]] = {"plain read": []} | {
            aggregator: [] for aggregator in aggregators
        }
        for aggregator in aggregators:
            AGGREGATORS[aggregator](store) if size[0] <= 20_000 else None
        for _ in range(REPEATS):
            timings["plain read"].append(timed(lambda: read(store)))
            for aggregator in aggregators:
                timings[aggregator].append(
                    timed(lambda aggregator=aggregator: AGGREGATORS[aggregator](store))
                )
        read_time = min(timings["plain read"])
        resident = {
            aggregator: resident_megabytes(directory, size, store, aggregator)
            for aggregator in aggregators
            if size == SIZES["full"]
        }
    rows = []
    for aggregator, elapsed in timings.items():
        best = min(elapsed)
        rows.append(
            {
                "case": f"({size[0]}, {size[1]}, {size[2]} teachers), {code}",
                "solver": aggregator,
                "milliseconds": round(best, 1),
                "ratio": round(read_time / best, 3),
                "gradient_error": None,
                "GB_per_s": round(count / best / 1e6, 2),
                "resident_MB": resident.get(aggregator),
                "target": _target(size, code, aggregator, resident.get(aggregator)),
            }
        )
    return rows


def measure_methods() -> list[dict[str, Any]]:
    """Time ``build_targets`` for each method, and 100 batches of the KNOT loss."""
    num_samples, num_classes, teachers = size = SIZES["methods"]
    scale = LabelsConfig(geometry="ordinal", values=tuple(range(num_classes)))
    space = build_label_space(scale, [str(label) for label in range(num_classes)])
    with tempfile.TemporaryDirectory() as directory:
        store = make_predictions(Path(directory), size, "float16")
        timings: dict[str, list[float]] = {}
        for _ in range(REPEATS + 1):  # the first one fills the page cache
            timings.setdefault("plain read", []).append(timed(lambda: read(store)))
            for method in METHODS:
                elapsed = timed(lambda method=method: method.build_targets(store, space))
                timings.setdefault(f"targets of {method.key}", []).append(elapsed)
            targets = KNOT(objective="sum").build_targets(store, space)
            batches = torch.randint(num_samples, (100, 64))
            elapsed = timed(
                lambda targets=targets, batches=batches: [
                    KNOT(objective="sum").loss(torch.randn(64, num_classes), targets, b)
                    for b in batches
                ]
            )
            timings.setdefault("100 batches of knot/sum/size", []).append(elapsed)
    best = {key: min(elapsed[1:]) for key, elapsed in timings.items()}
    return [
        {
            "case": f"({num_samples}, {num_classes}, {teachers} teachers), float16",
            "solver": key,
            "milliseconds": round(elapsed, 1),
            "ratio": round(best["plain read"] / elapsed, 3),
        }
        for key, elapsed in best.items()
    ]


def resident_megabytes(
    directory: str, size: tuple[int, int, int], store: TeacherPredictions, aggregator: str
) -> int:
    """Return the peak resident memory, in MB, of a subprocess that runs one aggregation."""
    code = (
        "import sys; from benchmarks.speed import aggregate; "
        "aggregate.print_peak_memory(sys.argv[1], tuple(map(int, sys.argv[2:5])), sys.argv[5])"
    )
    process = subprocess.run(
        [sys.executable, "-c", code, directory, *map(str, size), aggregator],
        check=True,
        capture_output=True,
        text=True,
        cwd=Path(__file__).resolve().parents[2],
    )
    return int(process.stdout.split()[-1])


def print_peak_memory(directory: str, size: tuple[int, int, int], aggregator: str) -> None:
    num_samples, num_classes, teachers = size
    names = tuple(f"client-{k:03d}" for k in range(teachers))
    AGGREGATORS[aggregator](
        TeacherPredictions(Path(directory), names, num_samples, num_classes, np.ones(teachers))
    )
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024)


def _target(size: tuple[int, int, int], code: str, aggregator: str, resident: int | None) -> str:
    if size != SIZES["full"] or code != "float16" or aggregator != "mixture":
        return ""
    memory = "met" if resident is not None and resident < 1000 else "MISSED"
    return f"resident < 1000 MB: {memory}"


def main(command_line: Sequence[str] | None = None) -> None:
    parser = arguments(__doc__)
    parser.add_argument("--methods", action="store_true", help="time only the methods")
    options = parser.parse_args(command_line)
    torch.set_num_threads(1)
    machine_info = machine()
    rows = []
    if not options.methods:  # run first because subprocesses inherit the parent's peak memory
        rows += measure(SIZES["full"], "float16", ["mixture"])
        for code in ("float16", "uint8", "top 8"):
            rows += measure(SIZES["small"], code, list(AGGREGATORS))
    rows += measure_methods()
    report(rows, machine_info, options.json)


if __name__ == "__main__":
    main()
