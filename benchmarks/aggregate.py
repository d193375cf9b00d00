"""Speed of the streaming aggregation of many teachers' files, beside reading the same bytes.

    python benchmarks/aggregate.py --json benchmarks/results/aggregate.json
    PYTHONPATH=DIR python benchmarks/aggregate.py --methods     # the methods of another checkout

Files are made in a temporary folder and read once before, so the page cache is warm. Figures are
CPU time of one thread, the least of three turns; ``resident`` is the largest memory of a process
that aggregates and does nothing else.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import resource  # noqa: E402
import subprocess  # noqa: E402
import tempfile  # noqa: E402
from collections.abc import Sequence  # noqa: E402
from typing import Any  # noqa: E402

import numpy as np  # noqa: E402
import torch  # noqa: E402

from benchmarks.problems import arguments, machine, report, timed  # noqa: E402
from fedkd.aggregation.means import geometric_mean, mixture  # noqa: E402
from fedkd.methods.baselines import CrossEntropy, LogitAverage, SymmetricKL  # noqa: E402
from fedkd.methods.knot import KNOT  # noqa: E402
from fedkd.protocol.encoding import encode_top_k, quantize_sqrt  # noqa: E402
from fedkd.protocol.predictions import TeacherPredictions  # noqa: E402
from fedkd.scenario.config import LabelsConfig  # noqa: E402
from fedkd.transport.ground_cost import build_label_space  # noqa: E402

SIZES = {
    "full": (200_000, 77, 100),
    "small": (20_000, 77, 100),
    "methods": (200_000, 50, 10),
}
METHODS = (
    CrossEntropy(),
    CrossEntropy(weights="confidence"),
    CrossEntropy(weights="entropy"),
    LogitAverage(),
    SymmetricKL(),
    KNOT(objective="mixture"),
    KNOT(objective="sum"),
)
WAYS = {
    "mixture": mixture,
    "geometric mean": geometric_mean,
}
TURNS = 3


def make_intake(folder: Path, size: tuple[int, int, int], code: str) -> TeacherPredictions:
    """Write peaky softmaxes, a few blocks of them over and over, and return the intake."""
    rows, labels, teachers = size
    draw = np.random.default_rng(0)
    logits = 2.4 * draw.normal(size=(2000, labels))
    probs = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
    block: Any = probs.astype(np.float16)
    if code == "uint8 roots":
        block = quantize_sqrt(probs)
    elif code == "top 8":
        block = encode_top_k(probs, 8)
    names = tuple(f"client-{k:03d}" for k in range(teachers))
    for k, name in enumerate(names):
        (folder / name).mkdir(parents=True, exist_ok=True)
        shape = (rows, *block.shape[1:])
        file = np.lib.format.open_memmap(
            folder / name / "probs.npy", mode="w+", dtype=block.dtype, shape=shape
        )
        for start in range(0, rows, len(block)):
            part = np.roll(block, k, axis=0)[: rows - start]
            file[start : start + len(part)] = part
        file.flush()
    sizes = draw.integers(100, 1000, teachers).astype(np.float64)
    return TeacherPredictions(folder, names, rows, labels, sizes)


def read(intake: TeacherPredictions) -> None:
    """Read every byte of the releases into one buffer of a mebibyte."""
    space = bytearray(2**20)
    for client in intake.clients:
        with intake.path(client).open("rb", buffering=0) as file:
            while file.readinto(space):
                pass


def measure(size: tuple[int, int, int], code: str, ways: Sequence[str]) -> list[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as place:
        intake = make_intake(Path(place), size, code)
        count = sum(intake.path(client).stat().st_size for client in intake.clients)
        read(intake)
        turns: dict[str, list[float]] = {"plain read": []} | {way: [] for way in ways}
        for way in ways:
            WAYS[way](intake) if size[0] <= 20_000 else None
        for _ in range(TURNS):
            turns["plain read"].append(timed(lambda: read(intake)))
            for way in ways:
                turns[way].append(timed(lambda way=way: WAYS[way](intake)))
        plain = min(turns["plain read"])
        resident = {
            way: resident_megabytes(place, size, intake, way)
            for way in ways
            if size == SIZES["full"]
        }
    rows = []
    for way, spent in turns.items():
        middle = min(spent)
        rows.append(
            {
                "cell": f"({size[0]}, {size[1]}, {size[2]} teachers), {code}",
                "solver": way,
                "milliseconds": round(middle, 1),
                "ratio": round(plain / middle, 3),
                "gradient_error": None,
                "GB_per_s": round(count / middle / 1e6, 2),
                "resident_MB": resident.get(way),
                "target": _target(size, code, way, resident.get(way)),
            }
        )
    return rows


def measure_methods() -> list[dict[str, Any]]:
    """Time what methods do before a student trains, and a hundred batches of KNOT's loss."""
    rows, labels, teachers = size = SIZES["methods"]
    scale = LabelsConfig(geometry="ordinal", values=tuple(range(labels)))
    space = build_label_space(scale, [str(label) for label in range(labels)])
    with tempfile.TemporaryDirectory() as place:
        intake = make_intake(Path(place), size, "float16")
        turns: dict[str, list[float]] = {}
        for _ in range(TURNS + 1):  # the first one fills the page cache
            turns.setdefault("plain read", []).append(timed(lambda: read(intake)))
            for method in METHODS:
                spent = timed(lambda method=method: method.build_targets(intake, space))
                turns.setdefault(f"targets of {method.key}", []).append(spent)
            held = KNOT(objective="sum").build_targets(intake, space)
            batches = torch.randint(rows, (100, 64))
            spent = timed(
                lambda held=held, batches=batches: [
                    KNOT(objective="sum").loss(torch.randn(64, labels), held, b) for b in batches
                ]
            )
            turns.setdefault("100 batches of knot/sum/size", []).append(spent)
    middle = {key: min(spent[1:]) for key, spent in turns.items()}
    return [
        {
            "cell": f"({rows}, {labels}, {teachers} teachers), float16",
            "solver": key,
            "milliseconds": round(spent, 1),
            "ratio": round(middle["plain read"] / spent, 3),
        }
        for key, spent in middle.items()
    ]


def resident_megabytes(
    place: str, size: tuple[int, int, int], intake: TeacherPredictions, way: str
) -> int:
    """Return the peak memory of a fresh process that does this and nothing else."""
    code = (
        "import sys; from benchmarks import aggregate; "
        "aggregate.alone(sys.argv[1], tuple(map(int, sys.argv[2:5])), sys.argv[5])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code, place, *map(str, size), way],
        check=True,
        capture_output=True,
        text=True,
        cwd=Path(__file__).resolve().parents[1],
    )
    return int(done.stdout.split()[-1])


def alone(place: str, size: tuple[int, int, int], way: str) -> None:
    rows, labels, teachers = size
    names = tuple(f"client-{k:03d}" for k in range(teachers))
    WAYS[way](TeacherPredictions(Path(place), names, rows, labels, np.ones(teachers)))
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024)


def _target(size: tuple[int, int, int], code: str, way: str, resident: int | None) -> str:
    if size != SIZES["full"] or code != "float16" or way != "mixture":
        return ""
    memory = "met" if resident is not None and resident < 1000 else "MISSED"
    return f"resident < 1000 MB: {memory}"


def main(command_line: Sequence[str] | None = None) -> None:
    parser = arguments(__doc__)
    parser.add_argument("--methods", action="store_true", help="the targets of methods alone")
    options = parser.parse_args(command_line)
    torch.set_num_threads(1)
    about = machine()
    rows = []
    if not options.methods:  # first: a new process takes over the peak memory of this one
        rows += measure(SIZES["full"], "float16", ["mixture"])
        for code in ("float16", "uint8 roots", "top 8"):
            rows += measure(SIZES["small"], code, list(WAYS))
    rows += measure_methods()
    report(rows, about, options.json)


if __name__ == "__main__":
    main()
