"""A GPU: passes, a student for every method, and whole runs with 1, 2, 4 and 8 clients on it.

python -m benchmarks.gpu [--json FILE] [--small]

Models are small transformers made here; nothing is downloaded. Without a GPU it says so and exits
with 0; with ``--small`` it does everything with tiny models on the CPU, to see that it runs.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fedkd._utils.files import read_json
from fedkd.experiment.runner import run_scenario
from fedkd.methods import METHODS
from fedkd.models.base import Classifier
from fedkd.models.hf.transformer import Transformer
from fedkd.scenario.config import Scenario
from fedkd.scenario.load import parse_scenario
from fedkd.training import trainer

STEPS = 3
SHARES = (1, 2, 4, 8)
CLIENTS = 8
LARGE = {
    "model": "transformer",
    "num_layers": 6,
    "hidden_size": 384,
    "num_heads": 6,
    "max_length": 64,
}
SMALL = {
    "model": "transformer",
    "num_layers": 1,
    "hidden_size": 16,
    "num_heads": 2,
    "max_length": 16,
}
Figures = dict[str, Any]


def texts(rows: int) -> list[str]:
    """Return rows of 40 made-up words each."""
    draw = np.random.default_rng(0)
    return [" ".join(f"w{i}" for i in row) for row in draw.integers(0, 3000, (rows, 40))]


def seconds_of(work: Callable[[], object]) -> float:
    """Return the least seconds of a few repetitions, with the GPU's queue drained."""
    taken = []
    for _ in range(STEPS):
        _drain()
        start = time.perf_counter()
        work()
        _drain()
        taken.append(time.perf_counter() - start)
    return min(taken)


def _drain() -> None:
    if torch.cuda.is_available():
        torch.cuda.synchronize()


def passes(transformer: Figures, rows: int) -> Figures:
    """Rows a second of a teacher's pass over the transfer set and of a student's epoch."""
    public = texts(rows)
    label = np.arange(rows) % 4
    figures = {}
    for precision in ("float32", "bfloat16"):
        model = Transformer(**transformer, epochs=1, dtype=precision)

        def fresh(model: Transformer = model) -> Classifier:
            return model.build(4, seed=0, public_texts=public, fit_texts=public)

        teacher, student = fresh(), fresh()
        inputs = trainer.as_inputs(teacher, public)
        loss = trainer.hard_label_loss(label)
        answer = seconds_of(lambda: trainer.predict_proba(teacher, inputs))  # noqa: B023
        epoch = seconds_of(lambda: trainer.fit(student, inputs, loss, model, seed=0))  # noqa: B023
        figures[f"teacher_rows_per_second_{precision}"] = rows / answer
        figures[f"student_rows_per_second_{precision}"] = rows / epoch
    if torch.cuda.is_available():
        figures["memory_gb"] = torch.cuda.max_memory_allocated() / 1e9
    return figures


def every_method(out: str, transformer: Figures, rows: int) -> list[Figures]:
    """Seconds and accuracy of a student by every method and its loss, in one inline run."""
    methods = [{"name": name} for name in METHODS.built_in()]
    finished = run_scenario(scenario(out, "methods", transformer, rows, methods))
    result = read_json(finished.seeds[0].result)
    seconds = result["seconds"]
    return [
        {"method": key, "seconds": seconds[f"distill {key}"], "accuracy": figures["accuracy"]}
        for key, figures in result["methods"].items()
        if f"distill {key}" in seconds
    ]


def whole(out: str, transformer: Figures, rows: int, share: int) -> Figures:
    """A whole run on Ray with ``share`` clients on the GPU at once."""
    begin = time.perf_counter()
    gpus = 1 / share if torch.cuda.is_available() else 0
    run = {"backend": "ray", "resources": {"num_cpus": 1, "num_gpus": gpus}}
    knot = [{"name": "knot"}]
    finished = run_scenario(scenario(out, f"gpu-{share}", transformer, rows, knot, **run))
    stages = read_json(finished.seeds[0].result)["seconds"]
    return {"share": share, "seconds": time.perf_counter() - begin, "stages": stages}


def scenario(
    out: str, name: str, transformer: Figures, rows: int, methods: list[Figures], **run: Any
) -> Scenario:
    """Transformer teachers and students on the generated corpus, whose labels are points."""
    return parse_scenario(
        {
            "name": name,
            "data": {
                "source": "generated:moods",
                "max_samples": 4 * rows,
                "transfer": {"max_samples": rows},
            },
            "labels": {"geometry": "coordinates"},
            "clients": {"count": CLIENTS, "partition": {"by": "iid"}},
            "teacher": {**transformer, "epochs": 2},
            "student": {**transformer, "epochs": 2},
            "method": methods,
            "run": {"output_dir": out, **run},
        }
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--small", action="store_true")
    arguments = parser.parse_args()
    if not torch.cuda.is_available() and not arguments.small:
        print("No GPU here: nothing measured.")
        return
    transformer, rows = (SMALL, 60) if arguments.small else (LARGE, 1000)
    device = torch.cuda.get_device_name(0) if torch.cuda.is_available() else "CPU"
    print(device)
    result: Figures = {"device": device, "passes": passes(transformer, 4 * rows), "runs": []}
    for name, value in result["passes"].items():
        print(f"{name}: {value:,.1f}")
    print("\n| method | seconds of its student | accuracy |")
    print("| --- | ---: | ---: |")
    with tempfile.TemporaryDirectory() as out:
        result["methods"] = every_method(out, transformer, rows)
    for row in result["methods"]:
        print(f"| {row['method']} | {row['seconds']:.1f} | {row['accuracy']:.3f} |")
    print("\n| clients on the GPU at once | seconds of clients | seconds in all |")
    print("| ---: | ---: | ---: |")
    for share in SHARES[:1] if arguments.small else SHARES:
        with tempfile.TemporaryDirectory() as out:
            run = whole(out, transformer, rows, share)
        result["runs"].append(run)
        print(f"| {share} | {run['stages']['clients']:.1f} | {run['seconds']:.1f} |", flush=True)
    if arguments.json:
        arguments.json.write_text(json.dumps(result, indent=1) + "\n")


if __name__ == "__main__":
    main()
