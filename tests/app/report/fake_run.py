"""A writer of run directories with metrics computed from synthetic predictions."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np

from fedkd._utils.arrays import Float64Array, Int64Array, softmax
from fedkd._utils.format_version import write_marker
from fedkd.metrics.scores import compute_scores, per_class_scores

STARS = ("one star", "two stars", "three stars", "four stars", "five stars")
CLIENTS = ("books", "dvd", "electronics", "kitchen")
METHODS = ("cross-entropy", "knot/sum/size", "knot/mix/size", "feddf", "barycenter/size")
CONTROL = "entropy-matched/knot/sum/size"

# (signal strength, inverse temperature, spread of errors across neighboring classes)
_MODEL_PARAMS = {
    "teachers-mean": (1.15, 0.9, 1.0),
    "teachers-geometric-mean": (1.15, 1.1, 1.0),
    "student-transfer-labels": (1.3, 1.2, 1.0),
    "centralized": (1.5, 1.3, 0.9),
    "cross-entropy": (1.0, 1.0, 1.0),
    "knot/sum/size": (1.02, 1.45, 0.85),
    "knot/mix/size": (1.01, 1.1, 0.95),
    "feddf": (1.0, 1.15, 1.0),
    "barycenter/size": (1.0, 1.05, 0.95),
    CONTROL: (1.0, 1.45, 1.0),
}


def write_fake_run(
    folder: Path,
    *,
    seeds: Sequence[int] = (0, 1, 2, 3, 4),
    scenario: str = "amazon-stars",
    clients: Sequence[str] = CLIENTS,
    labels: Sequence[str] = STARS,
    methods: Sequence[str] = (*METHODS, CONTROL),
    rows: int = 400,
) -> Path:
    """Write one run directory per seed under ``folder`` and return ``folder``."""
    for seed in seeds:
        _write_seed(
            folder / str(seed), seed, scenario, tuple(clients), tuple(labels), methods, rows
        )
    return folder


def _write_seed(  # noqa: PLR0917
    folder: Path,
    seed: int,
    scenario: str,
    clients: Sequence[str],
    labels: Sequence[str],
    methods: Sequence[str],
    rows: int,
) -> None:
    folder.mkdir(parents=True)
    generator = np.random.default_rng(seed)
    points = np.arange(len(labels), dtype=np.float64)[:, None]
    cost = np.sqrt(2 + (points - points.T) ** 2) * (1 - np.eye(len(labels)))
    cost /= cost.max()
    prior = generator.dirichlet(np.full(len(labels), 4.0))
    truth = generator.choice(len(labels), size=rows, p=prior)
    client = np.arange(rows) % len(clients)
    noise = generator.normal(size=(rows, len(labels)))
    baselines = [*(f"teacher/{name}" for name in clients), *list(_MODEL_PARAMS)[:4]]
    probs = {
        name: _predict(name, truth, noise, generator, np.log(prior))
        for name in (*methods, *baselines)
    }
    np.savez_compressed(
        folder / "predictions.npz",
        y_true=truth,
        client=client,
        **{f"probs/{name}": p.astype(np.float16) for name, p in probs.items()},
    )
    metrics = {}
    for name, p in probs.items():
        per_client = {
            other: asdict(compute_scores(p[client == i], truth[client == i], cost, points))
            for i, other in enumerate(clients)
        }
        metrics[name] = asdict(compute_scores(p, truth, cost, points)) | {"clients": per_client}
    _write_json(
        folder / "result.json",
        {
            "format_version": 2,
            "scenario": scenario,
            "seed": seed,
            "class_names": list(labels),
            "methods": {name: metrics[name] for name in methods},
            "baselines": {name: metrics[name] for name in baselines},
            "per_class": {
                n: per_class_scores(truth, p.argmax(axis=1), labels) for n, p in probs.items()
            },
            "bytes": {p: {"up": 43_100 + 900 * i, "down": 288_000} for i, p in enumerate(clients)},
            "seconds": _seconds(generator),
            "clients": {
                p: {
                    "num_samples": 1200 // (i + 1),
                    "num_test": int(np.sum(client == i)),
                    "label_counts": generator.multinomial(1200 // (i + 1), prior).tolist(),
                    "teacher": "bow",
                    "agreement": 0.5 - 0.4 * (p == "dvd"),
                    "distance": 0.4,
                    "influence": 0.25 if p == "dvd" else 0.1,
                    "outlier": p == "dvd" and seed > 0,
                }
                for i, p in enumerate(clients)
            },
            "hashes": {
                "teacher_predictions": "ab" * 32,
                "student": dict.fromkeys(methods, "cd" * 32),
            },
            "num_transfer": 1600,
            "warnings": ["Dropped 3 transfer samples that are also in the test set."]
            + (["teacher/kitchen: 1 class has no training samples."] if seed == 1 else []),
        },
    )
    _write_json(
        folder / "labels.json",
        {
            "names": list(labels),
            "geometry": "hybrid",
            "cost": cost.tolist(),
            "coordinates": points.tolist(),
        },
    )
    _write_json(
        folder / "environment.json",
        {"python": "3.11.9", "system": "Linux", "packages": {"fedkd": "1.0.0", "torch": "2.13.0"}},
    )
    (folder / "public").mkdir()
    (folder / "public" / "transfer.jsonl").write_text('{"text": "a public text"}\n')
    (folder / "DONE").touch()
    write_marker(folder)
    (folder / "scenario.toml").write_text(
        'name = "amazon-stars"\nseeds = [0, 1, 2, 3, 4]\n\n[data]\nsource = "amazon_stars"\n',
        encoding="utf-8",
    )


def _predict(
    name: str,
    truth: Int64Array,
    noise: Float64Array,
    generator: np.random.Generator,
    log_prior: Float64Array,
) -> Float64Array:
    skill, sharp, spread = _MODEL_PARAMS.get(name, (0.85, 0.9, 1.1))
    count = len(log_prior)
    distance = np.abs(np.arange(count)[None, :] - truth[:, None])
    model_noise = 0 if name in ("cross-entropy", CONTROL) else generator.normal(size=noise.shape)
    logits = sharp * (
        0.7 * log_prior - skill * distance / spread + 1.1 * noise + 0.25 * model_noise
    )
    return softmax(logits)


def _seconds(generator: np.random.Generator) -> dict[str, float]:
    stages = {"partition": 0.4, "teachers": 6.1, "predict": 1.2, "distill": 14.0, "evaluate": 0.9}
    return {stage: t * float(generator.uniform(0.9, 1.1)) for stage, t in stages.items()}


def _write_json(file: Path, values: Any) -> None:
    file.write_text(json.dumps(values), encoding="utf-8")
