"""Synthetic optimal transport problems, a reference solver, and timing and reporting helpers."""

import argparse
import json
import platform
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.evidence import provenance

EMBEDDING = 64
SPREAD, NOISE, PEAK = 0.7, 1.5, 4.0
MIN_TIMING_MS = 50.0  # faster calls are repeated and averaged
PACKAGES = ("numpy", "torch", "numba", "POT", "geomloss", "ott-jax", "jax")


@dataclass(frozen=True)
class Case:
    """Size and regularization of one transport benchmark case.

    ``epsilon`` is relative to the mean cost. ``steep`` moves one class far from all others.
    """

    batch: int
    num_classes: int
    epsilon: float
    teachers: int = 1
    steep: bool = False

    def __str__(self) -> str:
        many = f", {self.teachers} teachers" if self.teachers > 1 else ""
        far = ", one outlier class" if self.steep else ""
        return f"({self.batch}, {self.num_classes}, {self.epsilon:g}{many}{far})"


@dataclass(frozen=True)
class Problem:
    """Inputs of one transport benchmark case.

    Attributes:
        logits: Student logits, shape (batch_size, num_classes).
        targets: Teacher probabilities, shape (batch_size, num_teachers, num_classes).
        cost: Ground cost with mean 1, shape (num_classes, num_classes).
        points: Class embeddings whose pairwise distances are ``cost``.
        epsilon: Entropic regularization strength.
    """

    logits: Tensor
    targets: Tensor
    cost: Tensor
    points: Tensor
    epsilon: float

    def part(self, count: int) -> Problem:
        return Problem(
            self.logits[:count], self.targets[:count], self.cost, self.points, self.epsilon
        )

    def exact(self) -> tuple[Tensor, Tensor]:
        """Return the normalized float64 probabilities of the student and the first teacher."""
        target = self.targets[:, 0].double()
        return torch.softmax(self.logits.double(), 1), target / target.sum(1, keepdim=True)


def make_problem(case: Case, seed: int = 0) -> Problem:
    """Generate clustered class embeddings and noisy predictions peaked at a random true class."""
    rng = np.random.default_rng(seed)
    clusters = max(1, round(case.num_classes**0.5))
    centers = rng.normal(size=(clusters, EMBEDDING))
    points = centers[np.arange(case.num_classes) % clusters]
    points = points + SPREAD * rng.normal(size=(case.num_classes, EMBEDDING))
    if case.steep:
        points[0] += 10 * np.abs(points).max()
    cost = np.linalg.norm(points[:, None] - points[None], axis=2)
    y_true = rng.integers(case.num_classes, size=case.batch)
    logits = NOISE * rng.normal(size=(case.batch, 1 + case.teachers, case.num_classes))
    logits[np.arange(case.batch), :, y_true] += PEAK
    all_logits = torch.as_tensor(logits)
    return Problem(
        all_logits[:, 0].float(),
        torch.softmax(all_logits[:, 1:], 2).float(),
        torch.as_tensor(cost / cost.mean()),
        torch.as_tensor(points / cost.mean(), dtype=torch.float32),
        case.epsilon,
    )


def reference(problem: Problem) -> tuple[Tensor, Tensor]:
    """Compute the reference loss per sample and its gradient with respect to the logits.

    Runs float64 Sinkhorn, independent of fedkd's solver, to an L1 marginal error of 1e-12.
    """
    s, b = problem.exact()
    kernel = torch.exp(-problem.cost / problem.epsilon)
    f, value, active, v = torch.empty_like(s), torch.empty(len(s)).double(), torch.arange(len(s)), b
    a = s
    while len(active):
        for _ in range(50):
            sums = v @ kernel.T
            u = a / sums
            columns = u @ kernel
            v = b / columns
        error = (u * (v @ kernel.T) - a).abs().sum(1)
        done = error <= 1e-12
        f[active[done]] = -problem.epsilon * sums[done].log()
        g = -problem.epsilon * columns.log()
        value[active[done]] = ((a * f[active]).sum(1) + (b * g).sum(1))[done]
        active, a, b, v = active[~done], a[~done], b[~done], v[~done]
    return value, logit_gradient(s, f)


def logit_gradient(s: Tensor, f: Tensor) -> Tensor:
    return s * (f - (s * f).sum(1, keepdim=True))


def gradient_errors(gradient: Tensor, expected: Tensor) -> tuple[float, float]:
    """Return the median and 99th percentile of the per-sample relative error, propagating NaN."""
    error = (gradient.double() - expected).norm(dim=1) / expected.norm(dim=1)
    if bool(error.isnan().any()):
        return float("nan"), float("nan")
    return float(error.quantile(0.5)), float(error.quantile(0.99))


def warm_up(runs: Mapping[str, Callable[[], Any]]) -> dict[str, Any]:
    """Call every implementation once before timing, and return the outputs by name.

    This keeps JIT compilation and lazy imports out of the measurements, for fedkd and peers alike.
    """
    return {name: run() for name, run in runs.items()}


def timed(run: Callable[[], Any]) -> float:
    """Return the CPU time of one call in milliseconds, summed over all threads."""
    begin = time.process_time()
    run()
    return 1000 * (time.process_time() - begin)


def timed_mean(run: Callable[[], Any]) -> float:
    """Return the CPU milliseconds per call, averaging over repeats if the call is fast."""
    first = timed(run)
    repeats = int(MIN_TIMING_MS / max(first, 0.1))
    return timed(lambda: [run() for _ in range(repeats)]) / repeats if repeats > 1 else first


def machine(extra_packages: Sequence[str] = ()) -> dict[str, Any]:
    """Describe the hardware and package versions, without the host name."""
    versions = {}
    for name in (*PACKAGES, *extra_packages):
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            versions[name] = None
    return {
        **provenance(),
        "threads": torch.get_num_threads(),
        "python": platform.python_version(),
        "versions": versions,
        "clock": "CPU time of the process, milliseconds",
        "gemm_gflops_float32": gemm_gflops(),
    }


def gemm_gflops(size: int = 2048, repeats: int = 7) -> float:
    """Measure PyTorch's float32 matrix multiplication throughput in GFLOP/s."""
    left, right = torch.rand(size, size), torch.rand(size, size)
    return 2 * size**3 / 1e6 / min(timed(lambda: left @ right) for _ in range(repeats))


def arguments(description: str | None) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--quick", action="store_true", help="run fewer cases and repeats")
    parser.add_argument("--json", type=Path, metavar="FILE", help="also save the results as JSON")
    return parser


def report(rows: Sequence[dict[str, Any]], machine_info: dict[str, Any], file: Path | None) -> None:
    """Print the rows as a Markdown table and write them to ``file``."""
    names = list(dict.fromkeys(key for row in rows for key in row))
    print("| " + " | ".join(name.replace("_", " ") for name in names) + " |")
    print("|" + "---|" * len(names))
    for row in rows:
        print("| " + " | ".join(_cell(row.get(name)) for name in names) + " |")
    if file is not None:
        file.parent.mkdir(parents=True, exist_ok=True)
        text = json.dumps({"machine": machine_info, "rows": list(rows)}, indent=1, allow_nan=False)
        file.write_text(text + "\n", encoding="utf-8")


def _cell(value: object) -> str:
    if value is None:
        return ""
    return f"{value:.3g}" if isinstance(value, float) else str(value)
