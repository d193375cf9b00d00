"""Compare LELP with tuned KD on synthetic data and frozen sentence embeddings.

    python -m benchmarks.lelp_gain --data DIR --encoder MODEL \\
        --json benchmarks/results/lelp_gain.json

``DIR/<dataset>/{train,test}.csv`` must exist for sst2, clinc150 and goemotions. Teachers and
students are MLPs on embeddings cached in ``--vectors``. clinc150 is coarsened to two classes and
goemotions to four; only the oracle sees the fine-grained labels. ``--only`` reruns the given
settings and replaces their results. See :mod:`benchmarks.lelp_fine_tuned` for fine-tuned teachers.
"""

from __future__ import annotations

import argparse
import csv
import json
import tempfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import tomli_w
import torch

import fedkd
from fedkd._utils.files import read_json
from fedkd.metrics.intervals import paired_difference
from fedkd.models import classifier
from fedkd.models.subclass_head import MarginalizedClassifier
from fedkd.run_directory import RunDirectory
from fedkd.training import trainer

MAX_SAMPLES = {"train": 14_000, "test": 2500}
LEISURE = ("travel", "kitchen_and_dining", "home", "small_talk", "auto_and_commute")
POSITIVE = (
    "admiration amusement approval caring desire excitement gratitude joy love optimism pride"
)
AMBIGUOUS = "confusion curiosity realization surprise"
STEPS = {"max_steps": 400, "batch_size": 64, "learning_rate": 5e-3}
STUDENT = {"model": "mlp", "hidden_sizes": [64]} | STEPS
LARGE_TEACHER = {"model": "mlp", "hidden_sizes": [256, 64], "max_steps": 500, "batch_size": 128}
LARGE_TEACHER |= {"learning_rate": 2e-3, "weight_decay": 1e-4}
METHODS: tuple[dict[str, Any], ...] = (
    {"name": "kd", "display_name": "kd"},
    {"name": "lelp", "display_name": "joint", "objective": "joint", "beta": 1.0},
    {"name": "lelp", "display_name": "sums", "label_head": "none"},
    {"name": "lelp", "display_name": "label head", "label_head": "separate"},
    {"name": "lelp", "display_name": "tuned", "label_head": "tuned"},
    {"name": "lelp", "display_name": "random split", "label_head": "tuned", "splitter": "random"},
    {"name": "lelp", "display_name": "oracle", "label_head": "none", "splitter": "oracle"},
)


@dataclass(frozen=True)
class Setting:
    """Data source, transfer set size, and numbers of seeds and clients of one experiment."""

    source: str
    transfer: int
    seeds: int = 5
    clients: int = 3


SETTINGS = {
    "clusters": Setting("generated:clusters", 300, seeds=8, clients=1),
    "clusters-100": Setting("generated:clusters", 100, seeds=8, clients=1),
    "digits": Setting("generated:digits", 150, seeds=8, clients=1),
    "sst2": Setting("sst2", 500),
    "sst2-2000": Setting("sst2", 2000),
    "clinc150": Setting("clinc150", 300),
    "goemotions": Setting("goemotions", 500),
}


def coarse_label(name: str, row: dict[str, str], names: list[str]) -> tuple[str, str]:
    """Return the coarse class and the fine-grained subclass of a CSV row."""
    if name == "clinc150":
        return "leisure" if row["domain"] in LEISURE else "business", row["domain"]
    fine = names[int(row["label"])]
    if name == "sst2":
        return fine, ""
    groups = {"positive": [*POSITIVE.split(), "relief"], "ambiguous": AMBIGUOUS.split()}
    groups["neutral"] = ["neutral"]
    return next((group for group, members in groups.items() if fine in members), "negative"), fine


def write_vectors(name: str, data: Path, encoder: str, vectors: Path) -> Path:
    """Cache a dataset's embeddings, labels and subclass labels as ``{train,test}.npz``."""
    folder = vectors / name
    if (folder / "test.npz").is_file():  # written last
        return folder
    names = json.loads((data / name / "labels.json").read_text(encoding="utf-8"))
    rng = np.random.default_rng(0)
    for split, limit in MAX_SAMPLES.items():
        from fedkd.models.hf.sentence_encoder import load_sentence_encoder  # noqa: PLC0415

        with (data / name / f"{split}.csv").open(encoding="utf-8", newline="") as file:
            rows = list(csv.DictReader(file))
        order = np.sort(rng.permutation(len(rows))[:limit])
        texts = [rows[index]["text"] for index in order]
        labels = [coarse_label(name, rows[index], names) for index in order]
        folder.mkdir(parents=True, exist_ok=True)
        np.savez(
            folder / f"{split}.npz",
            text=np.array(texts),
            x=load_sentence_encoder(encoder, 128).encode(texts),
            y=np.array([label for label, _ in labels]),
            domain=np.array([fine for _, fine in labels]),
        )
    return folder


def scenario_values(
    name: str, setting: Setting, options: argparse.Namespace, out: Path
) -> dict[str, Any]:
    """Build the scenario of one experiment as a TOML-serializable dictionary."""
    generated, source = setting.source.startswith("generated:"), setting.source
    if not generated:
        source = str(write_vectors(source, options.data, options.encoder, options.vectors))
    has_subclasses = generated or setting.source != "sst2"
    data: dict[str, Any] = {
        "source": source,
        "transfer": {
            "from": "transfer" if generated else "train",
            "max_samples": setting.transfer,
            "num_augmented": 0,
        },
    }
    if not generated:
        data["max_samples"] = setting.transfer + 3000
    if has_subclasses:
        data["domain_column"] = "domain"
    teacher: dict[str, Any] = LARGE_TEACHER if generated else {"model": "mlp"}
    return {
        "name": name,
        "seeds": list(range(setting.seeds)),
        "data": data,
        "clients": {"count": setting.clients},
        "teacher": teacher,
        "student": STUDENT,
        "release": {"encoding": "float32"},
        "aggregation": {"prior_correction": "none"},
        "method": [m for m in METHODS if has_subclasses or m["display_name"] != "oracle"],
        "run": {"output_dir": str(out)},
    }


def accuracies(folder: RunDirectory) -> dict[str, float]:
    """Return all student accuracies, plus the joint student's at inference temperature 1."""
    result = read_json(folder.result)
    results = {name: metrics["accuracy"] for name, metrics in result["methods"].items()}
    if "ensemble" in result["baselines"]:
        results["ensemble"] = result["baselines"]["ensemble"]["accuracy"]
    student = classifier.load_classifier(folder.student("joint"), folder.cache.root)
    assert isinstance(student, MarginalizedClassifier)
    untempered = replace(student, layout=replace(student.layout, temperature=1.0))
    lines = (folder.public / "test.jsonl").read_text(encoding="utf-8").splitlines()
    predictions = trainer.predict_proba(untempered, [json.loads(line)["text"] for line in lines])
    with np.load(folder.test_labels) as y_true:
        results["joint, inference at T = 1"] = float(
            (predictions.argmax(axis=1) == y_true["test"]).mean()
        )
    return results


def summary(seeds: list[dict[str, float]]) -> dict[str, Any]:
    """Return each method's accuracy in percent and its paired difference from tuned KD."""
    baseline = [100 * seed["kd"] for seed in seeds]
    table = {}
    for name in seeds[0]:
        values = [100 * seed[name] for seed in seeds]
        difference = paired_difference(values, baseline)
        half = difference.interval.half_width or 0.0
        table[name] = {
            "accuracy": round(float(np.mean(values)), 2),
            "minus kd": f"{difference.interval.mean:+.2f} ± {half:.2f}",
            "won": f"{difference.num_higher}/{len(seeds)}",
            "by seed": [round(value, 2) for value in values],
        }
    return table


def markdown(results: dict[str, Any]) -> str:
    """Return all settings as one table: accuracy of ``kd``, then differences from it."""
    names = list(dict.fromkeys(name for table in results.values() for name in table))
    lines = ["| minus kd | " + " | ".join(results) + " |", "|---" * (len(results) + 1) + "|"]
    for name in names:
        cells = [
            ""
            if name not in table
            else f"{table[name]['accuracy']:.2f}"
            if name == "kd"
            else f"{table[name]['minus kd']} ({table[name]['won']})"
            for table in results.values()
        ]
        title = "kd, accuracy" if name == "kd" else name
        lines.append(f"| {title} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def options_parser(description: str) -> argparse.ArgumentParser:
    """Build the argument parser shared by the two LELP accuracy benchmarks."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--encoder", required=True, help="directory or name of a sentence encoder")
    parser.add_argument("--vectors", type=Path, default=Path(tempfile.gettempdir()) / "vectors")
    parser.add_argument("--json", type=Path, required=True)
    return parser


def save_results(file: Path, name: str, seeds: list[dict[str, float]]) -> None:
    """Update one setting in the results file and print the full table."""
    results = (read_json(file) if file.is_file() else {}) | {name: summary(seeds)}
    text = json.dumps(results, indent=1, ensure_ascii=False)
    file.write_text(text + "\n", encoding="utf-8")
    print(markdown(results), flush=True)


def main() -> None:
    parser = options_parser(__doc__.splitlines()[0])
    parser.add_argument("--only", nargs="*", choices=SETTINGS, default=list(SETTINGS))
    options = parser.parse_args()
    torch.set_num_threads(1)
    for name in options.only:
        with tempfile.TemporaryDirectory() as folder:
            values = scenario_values(name, SETTINGS[name], options, Path(folder) / "runs")
            file = Path(folder) / "scenario.toml"
            file.write_text(tomli_w.dumps(values), encoding="utf-8")
            finished = fedkd.run(fedkd.load_scenario(file))
            save_results(options.json, name, [accuracies(seed) for seed in finished.seeds])


if __name__ == "__main__":
    main()
