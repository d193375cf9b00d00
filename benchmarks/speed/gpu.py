"""Verify a GPU against the CPU, then time it: throughput, each method, and clients sharing it.

python -m benchmarks.speed.gpu [--json FILE] [--small]

The models are small, randomly initialized transformers, so nothing is downloaded. Without a GPU the
script exits with status 0, and if a check fails with status 1. ``--small`` runs a smoke test with
tiny models, also on a CPU.
"""

import argparse
import json
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import torch

from fedkd._utils.compute_settings import RuntimeConfig, default_device, use_runtime
from fedkd._utils.files import read_json
from fedkd.app.run.runner import run_scenario
from fedkd.app.scenario.config import Scenario
from fedkd.app.scenario.load import load_scenario, parse_scenario
from fedkd.methods import METHODS
from fedkd.models.base import Classifier
from fedkd.models.hardware import describe_device
from fedkd.models.hf.transformer import Transformer
from fedkd.models.training import trainer

REPEATS = 3
CLIENTS_PER_GPU = (1, 2, 4, 8)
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
Metrics = dict[str, Any]


def texts(num_samples: int) -> list[str]:
    """Generate synthetic texts of 40 random tokens each."""
    rng = np.random.default_rng(0)
    return [" ".join(f"w{i}" for i in row) for row in rng.integers(0, 3000, (num_samples, 40))]


def best_time(work: Callable[[], object]) -> float:
    """Return the best wall time of several calls, synchronizing the GPU around each."""
    times = []
    for _ in range(REPEATS):
        _synchronize()
        start = time.perf_counter()
        work()
        _synchronize()
        times.append(time.perf_counter() - start)
    return min(times)


def _synchronize() -> None:
    getattr(torch, default_device().type).synchronize()


def train_and_predict(device: Any, **settings: Any) -> np.ndarray:
    """Train a small transformer without dropout, whose masks differ between devices."""
    label = np.arange(64) % 4
    # An easy task, because rounding errors grow in training that has not converged.
    samples = [f"{'abcd'[y]} " * (2 + index % 3) for index, y in enumerate(label)]
    model = Transformer(
        **SMALL | {"hidden_size": 64}, max_steps=50, learning_rate=0.003, **settings
    )
    with use_runtime(RuntimeConfig(device=device, deterministic=device != "mps")):
        built = model.build(4, seed=0, public_inputs=samples, fit_inputs=samples)
        for layer in built.module.modules():
            if isinstance(layer, torch.nn.Dropout):
                layer.p = 0.0
        trainer.fit(built, samples, trainer.hard_label_loss(label), model, seed=0)
        return trainer.predict_proba(built, samples)


def topic_coherence(device: str) -> float:
    """Return the first student's NPMI in a small topic distillation."""
    with tempfile.TemporaryDirectory() as out:
        changes = [f"run.output_dir={out}", f"run.device={device}", "run.baselines=false"]
        changes += ["seeds=[0]"]
        finished = run_scenario(load_scenario(Path("topics-synthetic"), changes))
        return next(iter(read_json(finished.seeds[0].result)["methods"].values()))["npmi"]


def verify(device: str) -> None:
    """Compare training on a device with the CPU, and exit if a difference is too large."""
    variants: list[Metrics] = [{"dtype": name} for name in ("float32", "bfloat16", "float16")]
    variants.append({"gradient_checkpointing": True})
    expected = train_and_predict("cpu")
    checks = {str(v): (train_and_predict(device, **v) - expected, 0.05) for v in variants}
    if device != "mps":
        checks["determinism"] = train_and_predict(device) - train_and_predict(device), 0.0
    checks["topic coherence"] = topic_coherence(device) - topic_coherence("cpu"), 0.05
    for name, (difference, tolerance) in checks.items():
        error = np.abs(difference).mean()
        print(f"{name}: mean difference {error:.2g}, tolerance {tolerance}")
        if not error <= tolerance:
            raise SystemExit("Verification failed.")


def throughput(transformer: Metrics, num_samples: int) -> Metrics:
    """Measure teacher inference and student training throughput in samples per second."""
    public = texts(num_samples)
    label = np.arange(num_samples) % 4
    metrics = {}
    for precision in ("float32", "bfloat16"):
        model = Transformer(**transformer, epochs=1, dtype=precision)

        def fresh(model: Transformer = model) -> Classifier:
            return model.build(4, seed=0, public_inputs=public, fit_inputs=public)

        teacher, student = fresh(), fresh()
        inputs = trainer.as_inputs(teacher, public)
        loss = trainer.hard_label_loss(label)
        inference = best_time(lambda: trainer.predict_proba(teacher, inputs))  # noqa: B023
        epoch = best_time(lambda: trainer.fit(student, inputs, loss, model, seed=0))  # noqa: B023
        metrics[f"teacher_samples_per_second_{precision}"] = num_samples / inference
        metrics[f"student_samples_per_second_{precision}"] = num_samples / epoch
    if torch.cuda.is_available():
        metrics["memory_gb"] = torch.cuda.max_memory_allocated() / 1e9
    return metrics


def every_method(out: str, transformer: Metrics, num_samples: int) -> list[Metrics]:
    """Measure the training time and student accuracy of each built-in method."""
    methods = [{"name": name} for name in METHODS.built_in()]
    finished = run_scenario(scenario(out, "methods", transformer, num_samples, methods))
    result = read_json(finished.seeds[0].result)
    seconds = result["seconds"]
    return [
        {"method": key, "seconds": seconds[f"distill {key}"], "accuracy": metrics["accuracy"]}
        for key, metrics in result["methods"].items()
        if f"distill {key}" in seconds
    ]


def time_ray_run(out: str, transformer: Metrics, num_samples: int, clients_per_gpu: int) -> Metrics:
    """Time a complete Ray run with ``clients_per_gpu`` concurrent clients."""
    begin = time.perf_counter()
    gpus = 1 / clients_per_gpu if torch.cuda.is_available() else 0
    run = {"backend": "ray", "resources": {"num_cpus": 1, "num_gpus": gpus}}
    knot = [{"name": "knot"}]
    finished = run_scenario(
        scenario(out, f"gpu-{clients_per_gpu}", transformer, num_samples, knot, **run)
    )
    stages = read_json(finished.seeds[0].result)["seconds"]
    return {
        "clients_per_gpu": clients_per_gpu,
        "seconds": time.perf_counter() - begin,
        "stages": stages,
    }


def scenario(
    out: str, name: str, transformer: Metrics, num_samples: int, methods: list[Metrics], **run: Any
) -> Scenario:
    """Build a scenario with transformer teachers and students on the synthetic moods corpus."""
    return parse_scenario(
        {
            "name": name,
            "data": {
                "source": "generated:moods",
                "max_samples": 4 * num_samples,
                "transfer": {"from": "train", "max_samples": num_samples, "num_augmented": 0},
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
    if default_device().type == "cpu" and not arguments.small:
        print("No GPU available; skipping the benchmark.")
        return
    transformer, num_samples = (SMALL, 60) if arguments.small else (LARGE, 1000)
    device = describe_device(default_device())
    print(device)
    verify(default_device().type)
    result: Metrics = {
        "device": device,
        "throughput": throughput(transformer, 4 * num_samples),
        "runs": [],
    }
    for name, value in result["throughput"].items():
        print(f"{name}: {value:,.1f}")
    print("\n| method | training time (s) | accuracy |")
    print("| --- | ---: | ---: |")
    with tempfile.TemporaryDirectory() as out:
        result["methods"] = every_method(out, transformer, num_samples)
    for row in result["methods"]:
        print(f"| {row['method']} | {row['seconds']:.1f} | {row['accuracy']:.3f} |")
    print("\n| clients per GPU | client time (s) | total time (s) |")
    print("| ---: | ---: | ---: |")
    for clients_per_gpu in CLIENTS_PER_GPU[:1] if arguments.small else CLIENTS_PER_GPU:
        with tempfile.TemporaryDirectory() as out:
            run = time_ray_run(out, transformer, num_samples, clients_per_gpu)
        result["runs"].append(run)
        print(
            f"| {clients_per_gpu} | {run['stages']['clients']:.1f} | {run['seconds']:.1f} |",
            flush=True,
        )
    if arguments.json:
        arguments.json.write_text(json.dumps(result, indent=1) + "\n")


if __name__ == "__main__":
    main()
