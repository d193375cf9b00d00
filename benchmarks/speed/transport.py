"""Benchmark the forward and backward pass of the Sinkhorn loss against other solvers.

    python benchmarks/speed/transport.py --quick

All solvers are warmed up and then interleaved in one process. Times are median single-thread CPU
time; fast calls are repeated back to back, as in training. Solvers that need too much memory or
time run on part of the batch, and their time is extrapolated. Errors are relative to a float64
reference solution.
"""

import json
import math
import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"
os.environ["XLA_FLAGS"] = "--xla_cpu_multi_thread_eigen=false"
os.environ["JAX_PLATFORMS"] = "cpu"

from collections.abc import Sequence  # noqa: E402
from statistics import median  # noqa: E402
from typing import Any  # noqa: E402

import torch  # noqa: E402
from torch import Tensor  # noqa: E402

from benchmarks.speed.problems import (  # noqa: E402
    Case,
    Problem,
    arguments,
    gemm_gflops,
    gradient_errors,
    machine,
    make_problem,
    reference,
    report,
    timed_mean,
    warm_up,
)
from benchmarks.speed.solvers import PEERS, Run  # noqa: E402
from fedkd.losses import knot_loss  # noqa: E402
from fedkd.transport.kernel import gibbs_kernel  # noqa: E402
from fedkd.transport.sinkhorn import solve  # noqa: E402
from fedkd.transport.solver import EntropicTransport  # noqa: E402

QUICK = [
    Case(32, 77, 0.1),
    Case(256, 2, 0.1),
    Case(256, 6, 0.1),
    Case(256, 28, 0.1),
    Case(256, 77, 0.1),
    Case(256, 77, 1),
    Case(2048, 77, 0.1),
    Case(256, 151, 0.1),
    Case(256, 77, 0.03),
    Case(256, 77, 0.05, steep=True),
    Case(32, 1000, 1),
]
FULL = [
    *QUICK,
    Case(32, 28, 0.1),
    Case(2048, 28, 0.1),
    Case(2048, 151, 0.1),
    Case(256, 28, 0.03),
    Case(256, 77, 0.01),
    Case(256, 5, 0.1),
    Case(256, 77, 0.5),
    Case(8192, 77, 0.1),
    Case(256, 5, 0.1, 10),
    Case(256, 77, 0.1, 10),
    Case(32, 77, 0.1, 100),
]
OURS, PUBLIC, FLOOR = "fedkd", "fedkd knot_loss", "GEMM lower bound"
TOLERANCE, MAX_ITER = 1e-5, 20_000
REPEATS, TIME_BUDGET_MS = 9, 1500.0
TARGETS = {
    ((256, 77, 0.1), "POT batch, envelope gradient"): 60,
    ((256, 77, 0.1), "POT batch, autograd"): 150,
    ((256, 77, 0.1), "ott-jax kernel, 100 steps"): 3,
    ((256, 77, 0.1), "loop of exact LPs"): 30,
    ((256, 77, 0.1), FLOOR): 0.45,
    ((2048, 77, 0.1), FLOOR): 0.5,
    ((256, 151, 0.1), FLOOR): 0.4,
}
MAX_ERRORS = (5e-5, 3e-3)


def ours(problem: Problem) -> Run:
    transport = EntropicTransport(gibbs_kernel(problem.cost, problem.epsilon), MAX_ITER, TOLERANCE)
    weights, indices = torch.ones(problem.targets.shape[:2]), torch.arange(len(problem.targets))
    prepared = transport.prepare(problem.targets)

    def run() -> tuple[Tensor, Tensor]:
        leaf = problem.logits.clone().requires_grad_()
        value = transport.total_cost(torch.softmax(leaf, 1), prepared, weights, indices)
        value.backward()
        assert leaf.grad is not None
        return value.detach(), leaf.grad

    return run


def public_loss(problem: Problem) -> Run:
    """Time ``knot_loss``, which also validates and converts its arguments on every call."""
    options = {"objective": "sum", "solver": "sinkhorn", "weights": 1.0, "reduction": "sum"}
    options |= {"max_iter": MAX_ITER, "tolerance": TOLERANCE}
    options["relative_reg"] = problem.epsilon / float(problem.cost.max())

    def run() -> tuple[Tensor, Tensor]:
        leaf = problem.logits.clone().requires_grad_()
        value = knot_loss(leaf, problem.targets, problem.cost, **options)
        return value.detach(), torch.autograd.grad(value, leaf)[0]

    return run


def per_sample_loss(problem: Problem) -> Tensor:
    """Return fedkd's per-sample loss against the first teacher; the timed call only gives a sum."""
    gibbs = gibbs_kernel(problem.cost, problem.epsilon)
    student = torch.softmax(problem.logits, 1)
    return solve(
        student.detach(), problem.targets[:, 0], gibbs, iterations=MAX_ITER, tolerance=TOLERANCE
    ).value


def rows_of(case: Case, repeats: int) -> list[dict[str, Any]]:
    problem, speeds = make_problem(case), list[float]()
    runs = {OURS: ours(problem), PUBLIC: public_loss(problem)}
    scale, notes = dict.fromkeys(runs, 1.0), dict.fromkeys(runs, "")
    for name, (make, max_elements) in PEERS.items() if case.teachers == 1 else ():
        # Shrink the batch if convergence is slow, because POT stores each iteration for autograd.
        budget = max_elements / (10 if case.epsilon < 0.05 or case.steep else 1)
        count = min(case.batch, max(8, int(budget / case.num_classes**2)))
        if count * case.num_classes**2 > 20 * budget:
            continue  # would take minutes
        try:
            runs[name] = make(problem.part(count))
        except ImportError:
            continue
        scale[name] = case.batch / count
        notes[name] = "" if count == case.batch else f"{count} samples, extrapolated"
    expected = reference(problem) if case.teachers == 1 else None
    outputs, times = warm_up(runs), {}
    for name, run in runs.items():
        times[name] = [timed_mean(run)]
        print(case, name, f"{times[name][0]:.2f} ms", file=sys.stderr, flush=True)
    for repeat in range(1, repeats):
        speeds.append(gemm_gflops(1024, 3))  # interleaved so that machine load affects both equally
        for name, run in runs.items():
            if times[name][0] * (repeat + 1) < TIME_BUDGET_MS:
                times[name].append(timed_mean(run))
    for name in (OURS, PUBLIC):
        outputs[name] = (per_sample_loss(problem), outputs[name][1])
    elapsed = {name: median(values) * scale[name] for name, values in times.items()}
    rows = [
        _row(case, name, elapsed[name], elapsed[OURS], outputs[name], expected, notes[name])
        for name in runs
    ]
    return [*rows, *floor_rows(case, problem, median(speeds), elapsed[OURS])]


def floor_rows(
    case: Case, problem: Problem, gflops: float, our_time: float
) -> list[dict[str, Any]]:
    """Estimate a lower bound on the solver's time from its FLOPs and peak GEMM throughput."""
    if case.num_classes == 2 or case.teachers > 1:
        return []
    gibbs = gibbs_kernel(problem.cost, problem.epsilon)
    if gibbs.kernel32 is None:
        return []  # without a shared kernel, iterations are not matrix multiplications
    student = torch.softmax(problem.logits, 1)
    solution = solve(
        student, problem.targets[:, 0], gibbs, iterations=MAX_ITER, tolerance=TOLERANCE
    )
    unconverged = int((solution.marginal_error > TOLERANCE).sum())
    assert unconverged == 0, f"{unconverged} did not converge"
    elapsed = float(solution.iterations.sum()) * 4 * case.num_classes**2 / gflops / 1e6
    row = _row(
        case,
        FLOOR,
        elapsed,
        our_time,
        None,
        None,
        f"{solution.iterations.double().mean():.1f} steps",
    )
    return [row]


def _row(
    case: Case,
    name: str,
    elapsed: float,
    our_time: float,
    output: tuple[Tensor, Tensor] | None,
    expected: tuple[Tensor, Tensor] | None,
    note: str,
) -> dict[str, Any]:
    row: dict[str, Any] = {
        "case": str(case),
        "solver": name,
        "milliseconds": round(elapsed, 4),
        "ratio": round(elapsed / our_time, 3),
        "gradient_error": None,
        "gradient_error_p99": None,
        "value_error": None,
        "target": "",
        "note": note,
    }
    if output is not None and expected is not None:
        count = len(output[0])
        p50, p99 = gradient_errors(output[1], expected[1][:count])
        value_error = (output[0].double() - expected[0][:count]).abs().mean() / expected[0][
            :count
        ].abs().mean()
        has_nan = math.isnan(p50)
        row["gradient_error"] = None if has_nan else p50
        row["gradient_error_p99"] = None if has_nan else p99
        row["value_error"] = None if has_nan else float(value_error)
        if has_nan:
            row["note"] = "NaN in the gradient"
        if name == OURS:
            good = not has_nan and p50 <= MAX_ERRORS[0] and p99 <= MAX_ERRORS[1]
            row["target"] = (
                f"error <= {MAX_ERRORS[0]:g}, {MAX_ERRORS[1]:g}: {'met' if good else 'MISSED'}"
            )
    min_ratio = TARGETS.get(((case.batch, case.num_classes, case.epsilon), name))
    if min_ratio is None and name == "POT batch, envelope gradient":
        min_ratio = 10
    if min_ratio is not None and case.teachers == 1 and "NaN" not in row["note"]:
        met = "met" if row["ratio"] >= min_ratio else "MISSED"
        row["target"] = f">= {min_ratio:g}: {met}"
    return row


def main(command_line: Sequence[str] | None = None) -> None:
    parser = arguments(__doc__)
    parser.add_argument(
        "--case",
        action="append",
        choices=[str(case) for case in FULL],
        metavar="CASE",
        help='measure only this case, e.g. "(256, 6, 0.1)", and keep the others in --json',
    )
    options = parser.parse_args(command_line)
    torch.set_num_threads(1)
    machine_info = machine()
    rows: list[dict[str, Any]] = []
    selected = options.case or [str(case) for case in (QUICK if options.quick else FULL)]
    previous = []
    if options.case and options.json and options.json.is_file():
        previous = json.loads(options.json.read_text(encoding="utf-8"))["rows"]
    for case in FULL:
        if str(case) in selected:
            rows += rows_of(case, 5 if options.quick else REPEATS)
        else:
            rows += [row for row in previous if row["case"] == str(case)]
    report(rows, machine_info, options.json)


if __name__ == "__main__":
    main()
