"""Time of weighted barycenters beside POT's loop, and of the exact paths.

    python benchmarks/barycenter.py --quick --json benchmarks/results/barycenter.json

The peer is ``ot.bregman.barycenter_debiased``, one row at a time, with a threshold at
which it is as accurate as ours. CPU time of one thread.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
for _name in ("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
    os.environ[_name] = "1"

from collections.abc import Sequence  # noqa: E402
from typing import Any  # noqa: E402

import numpy as np  # noqa: E402
import ot  # noqa: E402
import torch  # noqa: E402

from benchmarks.problems import Cell, arguments, machine, make_problem, report, timed, warmup_ratio  # noqa: E402
from fedkd.transport.barycenter import barycenter  # noqa: E402
from fedkd.transport.solver import ClosedFormTransport, l1_embedding  # noqa: E402
from tests.oracles import linear_program  # noqa: E402

CELLS = [Cell(64, 5, 0.1, 4), Cell(64, 28, 0.1, 10), Cell(64, 77, 0.1, 10)]
PEER_ROWS, TURNS = 12, 5


def barycenters(cell: Cell) -> list[dict[str, Any]]:
    problem = make_problem(cell)
    draw = np.random.default_rng(1)
    weights = torch.as_tensor(draw.dirichlet(np.ones(cell.teachers), cell.batch))
    probs = problem.targets.double()
    probs /= probs.sum(dim=2, keepdim=True)
    answers: dict[str, Any] = {}

    def ours() -> None:
        answers["fedkd"] = barycenter(probs, weights, problem.cost, cell.epsilon)[0].numpy()

    def peer() -> None:
        answers["POT"] = np.stack(
            [
                ot.bregman.barycenter_debiased(
                    p.T.numpy(),
                    problem.cost.numpy(),
                    cell.epsilon,
                    weights=w.numpy(),
                    numItermax=5000,
                    stopThr=1e-8,
                )
                for p, w in zip(probs[:PEER_ROWS], weights, strict=False)
            ]
        )

    warmup_ratio({"fedkd": ours, "POT": peer})
    turns = [(timed(ours), timed(peer) * cell.batch / PEER_ROWS) for _ in range(TURNS)]
    our_time, peer_time = (float(x) for x in np.median(turns, axis=0))
    apart = float(np.abs(answers["POT"] - answers["fedkd"][:PEER_ROWS]).sum(axis=1).max())
    met = "met" if peer_time >= 10 * our_time and apart <= 1e-4 else "MISSED"
    name = f"barycenter {cell}"
    return [
        _row(name, "fedkd", our_time, 1.0, 0.0, ""),
        _row(name, "POT, debiased, loop", peer_time, peer_time / our_time, apart, f">= 10: {met}"),
    ]


def exact_paths() -> list[dict[str, Any]]:
    draw = np.random.default_rng(2)
    rows = []
    for labels, name in ((2, "two labels (256, 2)"), (28, "line (256, 28)")):
        values = torch.sort(torch.as_tensor(draw.normal(size=labels))).values
        cost = (values[:, None] - values).abs()
        matrix = l1_embedding(cost)
        assert matrix is not None
        transport = ClosedFormTransport(matrix)
        logits = torch.as_tensor(draw.normal(size=(256, labels)), dtype=torch.float32)
        b = torch.as_tensor(draw.dirichlet(np.ones(labels), 256))
        ends, ones, index = transport.prepare(b)[:, None], torch.ones(256, 1), torch.arange(256)

        def ours(
            z: torch.Tensor = logits,
            transport: ClosedFormTransport = transport,
            ends: torch.Tensor = ends,
            ones: torch.Tensor = ones,
            index: torch.Tensor = index,
        ) -> float:
            leaf = z.clone().requires_grad_()
            total = transport.total_cost(torch.softmax(leaf, 1), ends, ones, index)
            total.backward()
            return float(total.detach())

        right = linear_program(
            torch.softmax(logits.double(), 1).numpy(), b.numpy(), cost.numpy()
        ).sum()
        off = abs(ours(logits.double()) - float(right)) / 256
        ours()
        our_time = float(np.median([timed(lambda: [ours() for _ in range(100)]) for _ in range(9)]))
        our_time /= 100
        met = "met" if our_time < 0.2 and off <= 1e-10 else "MISSED"
        rows.append(_row(name, "fedkd", our_time, 1.0, off, f"< 0.2 ms: {met}"))
    return rows


def _row(
    cell: str, solver: str, spent: float, ratio: float, error: float, target: str
) -> dict[str, Any]:
    return {
        "cell": cell,
        "solver": solver,
        "milliseconds": round(spent, 4),
        "ratio": round(ratio, 2),
        "gradient_error": None,
        "value_error": error,
        "target": target,
    }


def main(command_line: Sequence[str] | None = None) -> None:
    options = arguments(__doc__).parse_args(command_line)
    torch.set_num_threads(1)
    about = machine()
    rows = [row for cell in CELLS for row in barycenters(cell)] + exact_paths()
    report(rows, about, options.json)


if __name__ == "__main__":
    main()
