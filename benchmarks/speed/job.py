"""Compare whole jobs and commands with their floors, as ratios measured in one run.

    python -m benchmarks.speed.job [--only jobs embedding flower] [--json FILE]

Jobs have ten non-IID clients, 1,500 transfer samples and otherwise default settings. Their floor is
``benchmarks/speed/floor.py`` on the same split, and that of a command is ``import torch``. Every
command runs in a new single-threaded process, alternating with its floor. A first, untimed run of
each job caches its embeddings; teachers, predictions, students and baselines are always computed
anew.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import tomli_w

from benchmarks.quality.settings import MINILM, PARTITIONS
from benchmarks.speed import engines
from benchmarks.speed.scale import cpu_seconds
from fedkd._utils.cache.texts import cached_embeddings
from fedkd._utils.files import read_arrays, read_json, write_json
from fedkd._utils.runtime import use_runtime
from fedkd.app.scenario.load import load_scenario
from fedkd.data.types import concat_inputs
from fedkd.data.types.storage import load_dataset
from fedkd.federation.run_directory import RunDirectory
from fedkd.models.hf.sentence_encoder import open_sentence_encoder

Row = dict[str, Any]
FEDKD = (sys.executable, "-m", "fedkd")
ADULT = {"source": "adult", "input_type": "table", "max_samples": 10_000}
JOBS = {  # title, data, model and the largest acceptable ratio
    "bow": ("bag of words, Banking77", {"source": "banking77"}, {"model": "bow"}, 3),
    "minilm": ("cached MiniLM, Banking77", {"source": "banking77"}, MINILM, 5),
    "table": ("MLP, 10,000 Adult rows", ADULT, {"model": "mlp"}, 6),
}
COMMAND_TARGET = 1.5
EMBEDDING_TARGET = 1.2
NUM_WORKERS = 4
STAND_IN_SECONDS = 2.0


def compare(case: str, floor: str, seconds: float, floor_seconds: float, limit: float) -> Row:
    ratio = seconds / floor_seconds
    return {
        "case": case,
        "floor": floor,
        "seconds": seconds,
        "floor_seconds": floor_seconds,
        "ratio": ratio,
        "target": f"≤ {limit:g}: {'met' if ratio <= limit else 'MISSED'}",
    }


def execute(folder: Path, *command: object) -> tuple[float, str]:
    """Run a command on one thread, and return its CPU seconds and its output."""
    variables = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(engines.ROOT)}
    variables["FEDKD_CACHE"] = str(folder / "cache")
    before = cpu_seconds()
    output = subprocess.check_output(
        list(map(str, command)), cwd=folder, env=os.environ | variables, text=True
    )
    return cpu_seconds() - before, output


def write_scenario(folder: Path, name: str) -> Path:
    _, data, model, _ = JOBS[name]
    scenario = {
        "name": name,
        "data": data | {"transfer": {"from": "train", "max_samples": 1500}},
        "clients": {"count": 10, "partition": PARTITIONS["non-iid"]},
        "teacher": model,
        "student": model,
        "method": [{"name": "knot"}],
        "run": {"output_dir": str(folder / "runs")},
    }
    file = folder / f"{name}.toml"
    file.write_text(tomli_w.dumps(scenario), encoding="utf-8")
    return file


def export_split(file: Path, target: Path) -> None:
    """Write the samples of a finished run as the input of ``floor.py``."""
    scenario = load_scenario(file)
    run = RunDirectory(scenario.folder(0))
    public = (run.root / "public" / f"{name}.jsonl" for name in ("transfer", "test"))
    parts = list(map(load_dataset, [*public, *sorted(run.root.glob("clients/*/private.jsonl"))]))
    inputs: Any = concat_inputs([part["inputs"] for part in parts])
    manifest = read_json(run.manifest)
    job = {
        "ends": np.cumsum([0, *(len(part["inputs"]) for part in parts)]).tolist(),
        "num_original": len(parts[0]["inputs"]) - manifest["num_augmented"],
        "num_classes": len(manifest["class_names"]),
        "client_labels": [part["label"] for part in parts[2:]],
        "test_labels": read_arrays(run.test_labels)["test"].tolist(),
    }
    target.mkdir(exist_ok=True)
    if scenario.name == "bow":
        job["texts"] = list(inputs)
    elif scenario.name == "table":
        job["categories"] = inputs.categories.tolist()
        np.save(target / "numbers.npy", inputs.numbers)
    else:
        with use_runtime(scenario.run):
            vectors = open_sentence_encoder(MINILM["name"]).encode(inputs, file.parent / "cache")
        np.save(target / "numbers.npy", vectors)
    write_json(target / "job.json", job)


def measure_job(folder: Path, name: str, repeats: int) -> Row:
    title, _, _, limit = JOBS[name]
    file = write_scenario(folder, name)

    def run_job() -> float:
        shutil.rmtree(folder / "runs" / name, ignore_errors=True)
        for stage in ("teachers", "predictions", "students", "baselines"):
            shutil.rmtree(folder / "cache" / stage, ignore_errors=True)
        return execute(folder, *FEDKD, "run", file, "--quiet")[0]

    run_job()
    export_split(file, folder / name)
    floor = partial(execute, folder, sys.executable, Path(__file__).with_name("floor.py"), name)
    ours, floors = zip(*((run_job(), floor()) for _ in range(repeats)), strict=True)
    row = compare(title, "`floor.py`", median(ours), median(time for time, _ in floors), limit)
    (student,) = read_json(RunDirectory(load_scenario(file).folder(0)).result)["methods"].values()
    return row | {"accuracy": student["accuracy"], "floor_accuracy": float(floors[0][1])}


def measure_commands(folder: Path, repeats: int) -> Iterator[Row]:
    """Time the commands that follow the finished bag-of-words job."""
    commands = {
        "`import torch`": (sys.executable, "-c", "import torch"),
        "`fedkd check`": (*FEDKD, "check", "bow.toml"),
        "`fedkd predict`": (*FEDKD, "predict", "runs/bow", "Where is my new card?"),
        "`fedkd run`, already finished": (*FEDKD, "run", "bow.toml"),
    }
    rounds = [[execute(folder, *line)[0] for line in commands.values()] for _ in range(repeats)]
    (floor, floor_seconds), *others = zip(commands, np.median(rounds, axis=0), strict=True)
    for case, seconds in others:
        yield compare(case, floor, seconds, floor_seconds, COMMAND_TARGET)


def measure_jobs(folder: Path, repeats: int) -> Iterator[Row]:
    yield from (measure_job(folder, name, repeats) for name in JOBS)
    yield from measure_commands(folder, repeats)


def embed_share(cache: Path, worker: int) -> None:
    """Embed one worker's own texts with a model that only waits, as it would for a GPU."""

    def embed(texts: Sequence[str]) -> Any:
        time.sleep(STAND_IN_SECONDS)
        return np.zeros((len(texts), 384), np.float32)

    texts = [f"text {index} of worker {worker}" for index in range(1000)]
    cached_embeddings(cache, "stand-in", texts, 384, embed, sources=())


def measure_embedding(folder: Path, repeats: int) -> Iterator[Row]:
    def wall_seconds(num_workers: int) -> float:
        with TemporaryDirectory(dir=folder) as cache:
            start = time.perf_counter()
            list(pool.map(partial(embed_share, Path(cache)), range(num_workers)))
            return time.perf_counter() - start

    with ProcessPoolExecutor(NUM_WORKERS) as pool:
        wall_seconds(NUM_WORKERS)  # starts the workers
        rounds = [(wall_seconds(NUM_WORKERS), wall_seconds(1)) for _ in range(repeats)]
    together, alone = np.median(rounds, axis=0)
    case = "four workers embedding disjoint texts (wall time)"
    yield compare(case, "one worker's share", together, alone, EMBEDDING_TARGET)


def measure_flower(folder: Path, repeats: int) -> Iterator[Row]:
    """Time a round trip per client. ``engines.py`` already averages 15 rounds of 100 clients."""
    stock = engines.measure("echo_plain")["round"] / engines.CLIENTS
    cases = {"inline": "light_inline", "on Ray": "echo_ours"}
    for backend, name in cases.items():
        seconds = engines.measure(name)["round"] / engines.CLIENTS
        case = f"a message per client, {backend} (wall time)"
        yield compare(case, "Flower's `run_simulation`", seconds, stock, limit=1.2)


PARTS: dict[str, Callable[[Path, int], Iterator[Row]]] = {
    "jobs": measure_jobs,
    "embedding": measure_embedding,
    "flower": measure_flower,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=PARTS, nargs="+", default=list(PARTS))
    parser.add_argument("--repeats", type=int, default=3, help="report the median of this many")
    parser.add_argument("--folder", type=Path, help="keep the runs and embeddings here")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also save the results")
    options = parser.parse_args()
    rows = []
    with nullcontext(options.folder) if options.folder else TemporaryDirectory() as name:
        folder = Path(name).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        for part in options.only:
            for row in PARTS[part](folder, options.repeats):
                print(
                    "{case}: {seconds:.3g} s, {ratio:.2f} × {floor} ({target})".format(**row),
                    flush=True,
                )
                rows.append(row)
    if options.json:
        result = {"environment": engines.environment(), "repeats": options.repeats, "rows": rows}
        write_json(options.json, result)


if __name__ == "__main__":
    main()
