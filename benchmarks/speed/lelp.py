"""Benchmark LELP's streaming PCA against scikit-learn, and time a student training step.

    python -m benchmarks.speed.lelp --json benchmarks/results/lelp.json

One million float16 embeddings (384 dimensions, two classes) are memory-mapped. Both fits compute
five principal components per class on one thread: fedkd from a streamed covariance, scikit-learn
with ``IncrementalPCA`` at its default batch size. The error is the largest principal angle to the
exact float64 subspace. Memory is the increase in peak resident memory in a fresh process.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from importlib import metadata
from multiprocessing import get_context
from pathlib import Path
from typing import Any

from fedkd._utils.arrays import Float64Array
from fedkd.methods.base import follow_up_queries

for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

import numpy as np  # noqa: E402

EMBEDDING_DIM, CLASSES, SUBCLASSES = 384, 2, 5
CHUNK = 20_000


def write_embeddings(folder: Path, num_samples: int) -> None:
    """Write two-class Gaussian embeddings with decaying spectra to h.npy and labels to y.npy."""
    rng = np.random.default_rng(0)
    file = np.lib.format.open_memmap(
        folder / "h.npy", mode="w+", dtype=np.float16, shape=(num_samples, EMBEDDING_DIM)
    )
    rotations = [
        np.linalg.qr(rng.normal(size=(EMBEDDING_DIM, EMBEDDING_DIM)))[0] for _ in range(CLASSES)
    ]
    scale = 0.95 ** np.arange(EMBEDDING_DIM)
    label = rng.integers(CLASSES, size=num_samples).astype(np.int8)
    for start in range(0, num_samples, CHUNK):
        labels = label[start : start + CHUNK]
        noise = (rng.normal(size=(len(labels), EMBEDDING_DIM)) * scale).astype(np.float32)
        values = np.empty_like(noise)
        for index, rotation in enumerate(rotations):
            values[labels == index] = (
                noise[labels == index] @ rotation.astype(np.float32) + 0.3 * index
            )
        file[start : start + len(labels)] = values
    file.flush()
    np.save(folder / "y.npy", label)


def fit_ours(folder: Path) -> tuple[float, int, list[Float64Array]]:
    from fedkd.losses.subclass.basis import pca_basis
    from fedkd.losses.subclass.statistics import class_moments

    rows, label = np.load(folder / "h.npy", mmap_mode="r"), np.load(folder / "y.npy")
    member = np.eye(CLASSES, dtype=np.float32)[label]
    for moments in class_moments(rows[:100], member[:100]):  # warm-up
        pca_basis(moments, SUBCLASSES)
    before, start = peak_memory(), time.perf_counter()
    directions = [pca_basis(m, SUBCLASSES).directions for m in class_moments(rows, member)]
    return time.perf_counter() - start, peak_memory() - before, directions


def fit_sklearn(folder: Path) -> tuple[float, int, list[Float64Array]]:
    from sklearn.decomposition import IncrementalPCA

    rows, label = np.load(folder / "h.npy", mmap_mode="r"), np.load(folder / "y.npy")
    size = 5 * EMBEDDING_DIM
    IncrementalPCA(SUBCLASSES).partial_fit(rows[:100].astype(np.float32))  # warm-up
    before, start = peak_memory(), time.perf_counter()
    directions = []
    for index in range(CLASSES):
        members = np.flatnonzero(label == index)
        pca = IncrementalPCA(SUBCLASSES)
        for first in range(0, len(members), size):
            batch = members[first : first + size]
            if len(batch) >= SUBCLASSES:
                pca.partial_fit(rows[batch].astype(np.float32))
        directions.append(pca.components_.T.astype(np.float64))
    return time.perf_counter() - start, peak_memory() - before, directions


def fit_exact(folder: Path) -> tuple[float, int, list[Float64Array]]:
    rows, label = np.load(folder / "h.npy", mmap_mode="r"), np.load(folder / "y.npy")
    directions = []
    for index in range(CLASSES):
        members = np.flatnonzero(label == index)
        chunks = [members[i : i + CHUNK] for i in range(0, len(members), CHUNK)]
        mean = sum(rows[c].astype(np.float64).sum(axis=0) for c in chunks) / len(members)
        scatter = np.zeros((EMBEDDING_DIM, EMBEDDING_DIM))
        for chunk in chunks:
            centered = rows[chunk].astype(np.float64) - mean
            scatter += centered.T @ centered
        directions.append(np.linalg.eigh(scatter)[1][:, : -SUBCLASSES - 1 : -1])
    return 0.0, 0, directions


def angle(first: Float64Array, second: Float64Array) -> float:
    """Return the largest principal angle in degrees, using arcsin for accuracy near zero."""
    one, other = np.linalg.qr(first)[0], np.linalg.qr(second)[0]
    rest = other - one @ (one.T @ other)
    sine = min(float(np.linalg.svd(rest, compute_uv=False)[0]), 1.0)
    return float(np.degrees(np.arcsin(sine)))


def peak_memory() -> int:
    """Return peak resident memory in bytes from Linux's VmHWM, which children do not inherit."""
    lines = Path("/proc/self/status").read_text(encoding="utf-8").splitlines()
    (line,) = (line for line in lines if line.startswith("VmHWM:"))
    return int(line.split()[1]) * 1024


def run_in_subprocess(fit: Any, folder: Path) -> tuple[float, int, int, list[Float64Array]]:
    """Fit in a subprocess and return the time, memory increase, peak memory and components."""
    with ProcessPoolExecutor(1, mp_context=get_context("spawn")) as pool:
        seconds, growth, directions = pool.submit(fit, folder).result()
        return seconds, growth, pool.submit(peak_memory).result(), directions


def step_costs(steps: int = 300) -> dict[str, dict[str, float]]:
    """Return each student's CPU milliseconds per step for KD, LELP and five-head LELP."""
    from fedkd.data.generated import generate_moods
    from fedkd.data.readers.tables import ColumnNames
    from fedkd.data.types import to_inputs
    from fedkd.models import parse_model
    from fedkd.models.spec import ModelSpec

    rng = np.random.default_rng(0)
    vectors = to_inputs(rng.normal(size=(4000, EMBEDDING_DIM)))
    sentences = generate_moods(ColumnNames("text", "label", None))[0]["train"].inputs
    small = {"num_layers": 2, "hidden_size": 128, "num_heads": 2, "max_length": 32}
    students: list[tuple[str, dict[str, Any], Any]] = [
        ("mlp 384-256", {"model": "mlp", "hidden_sizes": [256]}, vectors),
        ("bow, 64 hidden", {"model": "bow", "hidden_size": 64}, sentences),
        ("transformer, 2 layers of 128", {"model": "transformer", **small}, sentences),
    ]
    return {
        name: student_costs(
            parse_model(ModelSpec(**values, batch_size=64), "student"),
            texts,
            steps // 10 if "transformer" in name else steps,
        )
        for name, values, texts in students
    }


def student_costs(model: Any, texts: list[str], steps: int) -> dict[str, float]:
    """Return each method's CPU milliseconds per step, the best of five interleaved repeats."""
    import torch

    from fedkd.data.config import LabelsConfig
    from fedkd.data.label_space import build_label_space
    from fedkd.federation.protocol.predictions import TeacherPredictions
    from fedkd.methods.kd import KD
    from fedkd.methods.lelp import LELP
    from fedkd.models.training import minibatches
    from fedkd.models.training.optimizer import Optimizer

    torch.set_num_threads(1)
    rng, num_samples = np.random.default_rng(0), len(texts)
    space = build_label_space(LabelsConfig(), ("no", "yes"))
    runs: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as name:
        for key, count, method in (
            ("kd", 1, KD(temperature=4)),
            ("lelp", 1, LELP()),
            ("lelp, 5 heads", 5, LELP()),
        ):
            folder = Path(name) / key
            names = tuple(f"p{k}" for k in range(count))
            for client in names:
                (folder / client).mkdir(parents=True)
                np.save(folder / client / "probs.npy", rng.dirichlet([1, 1], num_samples))
            store = TeacherPredictions(folder, names, num_samples, 2, np.ones(count))
            for query in follow_up_queries(method, store, space):
                for client in names:
                    values = rng.dirichlet(np.ones(5), (num_samples, 2)).astype(np.float32)
                    np.save(folder / client / f"{query.name}.npy", values)
            targets = method.build_targets(store, space)
            outputs = targets.layout.num_outputs(2)
            student = model.build(outputs, seed=0, public_inputs=texts, fit_inputs=texts)
            optimizer = Optimizer(student.module, model.learning_rate, model.weight_decay)
            runs[key] = (method, targets, student, student.featurize(texts), optimizer)
    results: dict[str, list[float]] = {key: [] for key in runs}
    for repeat in range(5):
        order = np.random.default_rng(repeat).integers(num_samples, size=(steps, 64))
        for key, (method, targets, student, inputs, optimizer) in runs.items():
            start = time.process_time()
            for batch in order:
                minibatches.training_step(
                    student,
                    inputs,
                    lambda logits, index, m=method, t=targets: m.loss(logits, t, index),
                    batch,
                    optimizer,
                )
            results[key].append((time.process_time() - start) / steps * 1e3)
    return {key: round(min(values), 3) for key, values in results.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--num-samples", type=int, default=1_000_000)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--steps-only", action="store_true")
    arguments = parser.parse_args()
    result: dict[str, Any] = {
        "python": platform.python_version(),
        "packages": {name: metadata.version(name) for name in ("numpy", "scikit-learn", "torch")},
        "step_ms": step_costs(),
    }
    print(result["step_ms"])
    if not arguments.steps_only:
        with tempfile.TemporaryDirectory() as name:
            folder = Path(name)
            write_embeddings(folder, arguments.num_samples)
            exact = run_in_subprocess(fit_exact, folder)[3]
            fits: dict[str, Any] = {}
            for key, fit in (("ours", fit_ours), ("IncrementalPCA", fit_sklearn)):
                seconds, growth, total, directions = run_in_subprocess(fit, folder)
                angles = [angle(a, b) for a, b in zip(exact, directions, strict=True)]
                fits[key] = {
                    "seconds": round(seconds, 2),
                    "resident_growth_mb": round(growth / 1e6, 1),
                    "resident_peak_mb": round(total / 1e6, 1),
                    "angle_degrees": max(angles),
                }
                print(key, fits[key], file=sys.stderr)
            result |= {
                "num_samples": arguments.num_samples,
                "embedding_dim": EMBEDDING_DIM,
                "fits": fits,
            }
            result["ratio"] = fits["IncrementalPCA"]["seconds"] / fits["ours"]["seconds"]
    if arguments.json:
        arguments.json.write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
    print(json.dumps(result, indent=1))


if __name__ == "__main__":
    main()
