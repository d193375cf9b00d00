"""A plugin that draws from every global generator in every round, and seeds none of them."""

import os
import random
import signal
from pathlib import Path
from typing import Literal

import numpy as np
import torch

from fedkd.algorithms import Algorithm, Step, Sums


def draw():
    return {"x": np.array([random.random(), np.random.random(), float(torch.rand(()))])}


class Drawing(Algorithm):
    name: Literal["drawing"] = "drawing"
    rounds: int = 2

    def schedule(self, facts):
        for index in range(1, self.rounds + 1):
            yield Step("draw", index, self.step, Sums({"x": (3,)}, max_norm=1), reveals="nothing")

    def step(self, site):
        return draw()

    def run(self, federation):
        draws = []
        for index in range(1, self.rounds + 1):
            draws += [federation.sum("draw", index), draw(), federation.once(str(index), draw)]
            if os.environ.get("KILL_IN_ROUND") == str(index):
                os.kill(os.getpid(), signal.SIGKILL)
            if self.key in os.environ.get("FAILING_ROWS", "").split():
                raise ZeroDivisionError
        return {"draws": np.array([values["x"] for values in draws])}


def scenario(out: Path, **run):
    """Return a scenario with the rows "long" and "short"."""
    return {
        "name": "drawing",
        "plugins": [__file__],
        "data": {"source": "generated:clusters", "max_samples": 60},
        "clients": {"count": 3},
        "algorithm": [
            {"name": "drawing", "display_name": "long"},
            {"name": "drawing", "display_name": "short", "rounds": 1},
        ],
        "run": {"output_dir": str(out), "code_version": "1", **run},
    }


def read_draws(out: Path):
    """Return the numbers of every row, seed and trial in an output directory."""
    files = out.glob("drawing/**/arrays.npz")
    return {file.relative_to(out): np.load(file)["draws"].tolist() for file in files}
