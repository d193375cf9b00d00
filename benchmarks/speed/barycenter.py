"""Benchmark weighted Sinkhorn barycenters against POT, and time the closed-form solvers.

    python benchmarks/speed/barycenter.py --quick --json benchmarks/results/barycenter.json

The baseline calls ``ot.bregman.barycenter_debiased`` once per sample, with a stopping threshold
that matches fedkd's accuracy. Times are single-thread CPU time.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

from collections.abc import Sequence  # noqa: E402
from typing import Any  # noqa: E402

import numpy as np  # noqa: E402
import ot  # noqa: E402
import torch  # noqa: E402

from benchmarks.speed.problems import Case, arguments, machine, make_problem, report, timed, warm_up  # noqa: E402
from fedkd.transport.barycenter import barycenter  # noqa: E402
from fedkd.transport.solver import ClosedFormTransport, l1_embedding  # noqa: E402
from tests.oracles import linear_program  # noqa: E402

CASES = [Case(64, 5, 0.1, 4), Case(64, 28, 0.1, 10), Case(64, 77, 0.1, 10)]
POT_SAMPLES, REPEATS = 12, 5


def barycenters(case: Case) -> list[dict[str, Any]]:
    problem = make_problem(case)
    rng = np.random.default_rng(1)
    weights = torch.as_tensor(rng.dirichlet(np.ones(case.teachers), case.batch))
    probs = problem.targets.double()
    probs /= probs.sum(dim=2, keepdim=True)
    outputs: dict[str, Any] = {}

    def ours() -> None:
        outputs["fedkd"] = barycenter(probs, weights, problem.cost, case.epsilon)[0].numpy()

    def peer() -> None:
        outputs["POT"] = np.stack(
            [
                ot.bregman.barycenter_debiased(
                    p.T.numpy(),
                    problem.cost.numpy(),
                    case.epsilon,
                    weights=w.numpy(),
                    numItermax=5000,
                    stopThr=1e-8,
                )
                for p, w in zip(probs[:POT_SAMPLES], weights, strict=False)
            ]
        )

    warm_up({"fedkd": ours, "POT": peer})
    timings = [(timed(ours), timed(peer) * case.batch / POT_SAMPLES) for _ in range(REPEATS)]
    our_time, peer_time = (float(x) for x in np.median(timings, axis=0))
    max_distance = float(np.abs(outputs["POT"] - outputs["fedkd"][:POT_SAMPLES]).sum(axis=1).max())
    met = "met" if peer_time >= 10 * our_time and max_distance <= 1e-4 else "MISSED"
    name = f"barycenter {case}"
    return [
        _row(name, "fedkd", our_time, 1.0, 0.0, ""),
        _row(
            name,
            "POT, debiased, loop",
            peer_time,
            peer_time / our_time,
            max_distance,
            f">= 10: {met}",
        ),
    ]


def closed_form_rows() -> list[dict[str, Any]]:
    rng = np.random.default_rng(2)
    rows = []
    for num_classes, name in ((2, "two classes (256, 2)"), (28, "line (256, 28)")):
        values = torch.sort(torch.as_tensor(rng.normal(size=num_classes))).values
        cost = (values[:, None] - values).abs()
        matrix = l1_embedding(cost)
        assert matrix is not None
        transport = ClosedFormTransport(matrix)
        logits = torch.as_tensor(rng.normal(size=(256, num_classes)), dtype=torch.float32)
        b = torch.as_tensor(rng.dirichlet(np.ones(num_classes), 256))
        targets, ones, index = transport.prepare(b)[:, None], torch.ones(256, 1), torch.arange(256)

        def ours(
            z: torch.Tensor = logits,
            transport: ClosedFormTransport = transport,
            targets: torch.Tensor = targets,
            ones: torch.Tensor = ones,
            index: torch.Tensor = index,
        ) -> float:
            leaf = z.clone().requires_grad_()
            total = transport.total_cost(torch.softmax(leaf, 1), targets, ones, index)
            total.backward()
            return float(total.detach())

        expected = linear_program(
            torch.softmax(logits.double(), 1).numpy(), b.numpy(), cost.numpy()
        ).sum()
        error = abs(ours(logits.double()) - float(expected)) / 256
        ours()
        our_time = float(np.median([timed(lambda: [ours() for _ in range(100)]) for _ in range(9)]))
        our_time /= 100
        met = "met" if our_time < 0.2 and error <= 1e-10 else "MISSED"
        rows.append(_row(name, "fedkd", our_time, 1.0, error, f"< 0.2 ms: {met}"))
    return rows


def _row(
    case: str, solver: str, elapsed: float, ratio: float, error: float, target: str
) -> dict[str, Any]:
    return {
        "case": case,
        "solver": solver,
        "milliseconds": round(elapsed, 4),
        "ratio": round(ratio, 2),
        "gradient_error": None,
        "value_error": error,
        "target": target,
    }


def main(command_line: Sequence[str] | None = None) -> None:
    options = arguments(__doc__).parse_args(command_line)
    torch.set_num_threads(1)
    machine_info = machine()
    rows = [row for case in CASES for row in barycenters(case)] + closed_form_rows()
    report(rows, machine_info, options.json)


if __name__ == "__main__":
    main()
