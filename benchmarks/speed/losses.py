"""Time KNOT's closed forms against PyTorch's cross-entropy, forward and backward.

python -m benchmarks.speed.losses [--json FILE]

Both get the same soft labels, and KNOT includes its own cross-entropy term. The target for the
uniform cost at (256, 1000) is three times the cross-entropy. This takes ten seconds.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np
import torch
from torch import Tensor

from fedkd._utils.files import write_json
from fedkd.losses import KnotLoss, cost_matrix, knot_loss
from fedkd.models.determinism import single_thread

SHAPES = ((256, 77), (256, 1000))
REPEATS = 15
CALLS_PER_REPEAT = 5


def milliseconds(loss: Callable[..., Tensor], logits: Tensor, probs: Tensor) -> float:
    """Return the CPU time of one forward and backward pass."""
    start = time.process_time()
    for _ in range(CALLS_PER_REPEAT):
        torch.autograd.grad(loss(logits, probs), logits)
    return 1000 * (time.process_time() - start) / CALLS_PER_REPEAT


def measure(batch_size: int, num_classes: int) -> dict[str, float]:
    """Return each loss's median milliseconds. They take turns, so that noise affects all alike."""
    logits = torch.randn(batch_size, num_classes, requires_grad=True)
    probs = torch.randn(batch_size, num_classes).softmax(dim=1)
    uniform = 1 - np.eye(num_classes)
    losses: dict[str, Callable[..., Tensor]] = {
        "cross_entropy": torch.nn.functional.cross_entropy,
        "knot_loss, uniform": partial(knot_loss, cost=1 - torch.eye(num_classes)),
        "knot_loss, uniform, float64 cost": partial(knot_loss, cost=uniform),
        "KnotLoss, uniform": KnotLoss(uniform),
        "KnotLoss, uniform, unchecked": KnotLoss(uniform, validate_args=False),
        "KnotLoss, ordinal": KnotLoss(cost_matrix(np.linspace(0, 1, num_classes))),
    }
    runs = [
        {name: milliseconds(loss, logits, probs) for name, loss in losses.items()}
        for _ in range(REPEATS)
    ]
    return {name: median(run[name] for run in runs) for name in losses}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    with single_thread():
        results = {str(shape): measure(*shape) for shape in SHAPES}
    print("| Shape | Loss | ms | ÷ cross-entropy |\n|---|---|---|---|")
    for shape, times in results.items():
        for name, value in times.items():
            print(f"| {shape} | {name} | {value:.2f} | {value / times['cross_entropy']:.1f} |")
    if arguments.json:
        write_json(arguments.json, results)


if __name__ == "__main__":
    main()
